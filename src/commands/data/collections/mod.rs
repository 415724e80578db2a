//! Redis collections in exports, imports and restores. Their rows are valid only together, and only
//! in the cluster that wrote them. See `docs/internals/collection-rows.md`.

mod copier;
mod matcher;

pub(crate) use self::copier::{Copied, Copier, Target};
pub(crate) use self::matcher::{Incomplete, Matcher, Role, is_auxiliary};

//! `catena dev`.

mod lifecycle;
mod secure;

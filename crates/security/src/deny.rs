//! The deny file, with which an operator revokes access on one process while no master is running.
//!
//! Each line is an identity such as `user/alice`, or `key/DIGEST`. `#` starts a comment.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use catena_input::{limits, text};
use catena_proto::access::{Digest, Identity};

/// The contents of a deny file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DenyList {
    pub(crate) identities: BTreeSet<Identity>,
    pub(crate) keys: BTreeSet<Digest>,
    /// The number of the first invalid line. The valid lines apply anyway: in an emergency, one
    /// mistake must not let everyone else in.
    pub(crate) invalid_line: Option<usize>,
}

impl DenyList {
    /// Reads a deny file. A missing one is empty. Blocks.
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        match text::read_file(path, limits::CONFIG) {
            Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => read.map(|text| Self::parse(&text)),
        }
    }

    fn parse(text: &str) -> Self {
        let mut list = Self::default();
        for (number, line) in (1..).zip(text.lines()) {
            let entry = line.split('#').next().unwrap_or_default().trim();
            if let Some(Ok(key)) = entry.strip_prefix("key/").map(str::parse) {
                list.keys.insert(key);
            } else if let Ok(identity) = entry.parse() {
                list.identities.insert(identity);
            } else if !entry.is_empty() {
                list.invalid_line.get_or_insert(number);
            }
        }
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_lines_apply_even_after_an_invalid_one() {
        let key = Digest::of(b"key");
        let list = DenyList::parse(&format!(
            "# a comment\n\nbob\n user/alice # why\nkey/{key}\n"
        ));
        assert_eq!(list.invalid_line, Some(3));
        assert_eq!(
            list.identities,
            ["user/alice".parse().expect("valid")].into()
        );
        assert_eq!(list.keys, [key].into());
    }
}

//! A range of keys on the command line: those with a prefix, or those from one key to another.

use bytes::Bytes;
use catena_client::ScanRange;

use super::Binary;
use crate::cli::exit::Failure;

/// Which keys.
#[derive(Debug, clap::Args)]
pub(super) struct KeyRangeArgs {
    /// Keys that begin with P
    #[arg(long, value_name = "P", conflicts_with_all = ["from", "to"], allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Keys from A on, A included
    #[arg(long, value_name = "A", allow_hyphen_values = true)]
    from: Option<String>,
    /// Keys below B
    #[arg(long, value_name = "B", allow_hyphen_values = true)]
    to: Option<String>,
}

impl KeyRangeArgs {
    /// The range; every key if nothing was given.
    pub(super) fn range(&self, binary: Binary) -> Result<ScanRange, Failure> {
        let bytes = |what, word: &Option<String>| -> Result<Option<Bytes>, Failure> {
            let word = word.as_deref().map(|word| binary.bytes(what, word));
            word.transpose()
        };
        Ok(match bytes("prefix", &self.prefix)? {
            Some(prefix) => ScanRange::prefix(prefix),
            None => ScanRange::between(
                bytes("--from", &self.from)?.unwrap_or_default(),
                bytes("--to", &self.to)?,
            ),
        })
    }
}

//! The flags that select a range of keys, shared by `scan`, `del` and `export`.

use bytes::Bytes;
use catena_client::ScanRange;

use super::Encoding;
use crate::cli::exit::Failure;
use crate::cli::output::note;

/// A key range: a prefix, or two bounds.
#[derive(Debug, clap::Args)]
pub(super) struct KeyRangeArgs {
    /// Select the keys that start with PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["from", "to"], allow_hyphen_values = true)]
    prefix: Option<String>,
    /// Start of the range, inclusive [default: the first key]
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    from: Option<String>,
    /// End of the range, exclusive [default: after the last key]
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    to: Option<String>,
}

impl KeyRangeArgs {
    /// Returns the range, which covers all keys if no flag was given.
    pub(super) fn range(&self, encoding: Encoding) -> Result<ScanRange, Failure> {
        let bytes = |what, word: &Option<String>| -> Result<Option<Bytes>, Failure> {
            let word = word.as_deref().map(|word| encoding.bytes(what, word));
            word.transpose()
        };
        Ok(match bytes("prefix", &self.prefix)? {
            Some(prefix) => ScanRange::prefix(prefix),
            None => {
                let from = bytes("--from", &self.from)?.unwrap_or_default();
                let to = bytes("--to", &self.to)?;
                if to.as_ref().is_some_and(|to| *to < from) {
                    note(
                        "warning: the range is empty, because --from sorts after --to\n\
                         help: swap them; --from is the lower bound in either direction\n",
                    );
                }
                ScanRange::between(from, to)
            }
        })
    }
}

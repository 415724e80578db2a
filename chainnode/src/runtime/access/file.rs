//! The file that holds the access table. Every function here blocks.
//!
//! ```text
//! MAGIC, FORMAT (1 byte), CRC-32 of the rest (little-endian), cluster id, the table as JSON
//! ```
//!
//! It lies at the top of the data directory, where no rebuild of the log or the state touches it,
//! and where releases that do not know it ignore it.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use catena_daemon::atomic_file::{replace, temporary_path};
use catena_daemon::data_dir::read_if_exists;
use catena_proto::access::AccessTable;
use catena_proto::ids::ClusterId;

const NAME: &str = "access";
const MAGIC: &[u8] = b"CATACCS";
const FORMAT: u8 = 1;

/// The table file of one data directory.
#[derive(Clone, Debug)]
pub(super) struct TableFile {
    dir: PathBuf,
    cluster: ClusterId,
}

impl TableFile {
    pub(super) fn new(dir: &Path, cluster: ClusterId) -> Self {
        let dir = dir.to_owned();
        Self { dir, cluster }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.join(NAME)
    }

    /// Returns the stored table, `None` if there is no file, or the reason why it is unusable.
    pub(super) fn read_table(&self) -> Result<Option<AccessTable>, String> {
        let Some(bytes) = read_if_exists(&self.dir, NAME).map_err(|why| why.to_string())? else {
            return Ok(None);
        };
        if let Some(format) = newer_format(&bytes) {
            return Err(format!(
                "it has format {format}, and this release reads up to {FORMAT}"
            ));
        }
        let contents = verified_contents(&bytes).ok_or("it is corrupt")?;
        let json = contents.strip_prefix(&self.cluster.to_bytes());
        let json = json.ok_or("it belongs to another cluster")?;
        // The parser's message could quote the table.
        serde_json::from_slice(json).map_err(|_| "its contents are invalid".to_owned())
    }

    /// Replaces the file atomically and durably. A file of a newer release is kept under another
    /// name.
    pub(super) fn write_table(&self, table: &AccessTable) -> io::Result<()> {
        // An unreadable file must not keep a new table from being stored.
        let existing = read_if_exists(&self.dir, NAME).ok().flatten();
        if let Some(format) = existing.as_deref().and_then(newer_format) {
            let aside = self.dir.join(format!("{NAME}.format-{format}"));
            std::fs::rename(self.path(), &aside)?;
            tracing::warn!(aside = %aside.display(), "set the access table of a newer release aside");
        }
        let mut contents = self.cluster.to_bytes().to_vec();
        serde_json::to_writer(&mut contents, table)?;
        let checksum = crc32fast::hash(&contents).to_le_bytes();
        // `replace` writes into this file, which keeps its mode.
        let mut private = File::options();
        private.write(true).create(true).truncate(true).mode(0o600);
        private.open(temporary_path(&self.dir, NAME))?;
        replace(
            &self.dir,
            NAME,
            &[MAGIC, &[FORMAT], &checksum, &contents].concat(),
        )
    }
}

fn newer_format(bytes: &[u8]) -> Option<u8> {
    let format = *bytes.strip_prefix(MAGIC)?.first()?;
    (format > FORMAT).then_some(format)
}

/// Returns the bytes after the checksum, if they match it.
fn verified_contents(bytes: &[u8]) -> Option<&[u8]> {
    let rest = bytes.strip_prefix(MAGIC)?.strip_prefix(&[FORMAT])?;
    let (checksum, contents) = rest.split_first_chunk()?;
    (u32::from_le_bytes(*checksum) == crc32fast::hash(contents)).then_some(contents)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn stored() -> (tempfile::TempDir, TableFile, AccessTable) {
        let dir = tempfile::tempdir().expect("a directory");
        let file = TableFile::new(dir.path(), ClusterId::new(5));
        assert_eq!(file.read_table(), Ok(None));
        let mut table = AccessTable::default();
        table.version.number = 7;
        file.write_table(&table).expect("written");
        (dir, file, table)
    }

    #[test]
    fn table_is_private_and_loads_only_intact_and_in_its_cluster() {
        let (dir, file, table) = stored();
        assert_eq!(file.read_table(), Ok(Some(table)));
        let permissions = file.path().metadata().expect("a file").permissions();
        assert_eq!(permissions.mode() & 0o077, 0);
        let foreign = TableFile::new(dir.path(), ClusterId::new(6)).read_table();
        assert_eq!(foreign, Err("it belongs to another cluster".to_owned()));
        let intact = std::fs::read(file.path()).expect("readable");
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1;
            for corrupt in [&flipped[..], &intact[..at]] {
                std::fs::write(file.path(), corrupt).expect("written");
                assert_eq!(
                    file.read_table(),
                    Err("it is corrupt".to_owned()),
                    "byte {at}"
                );
            }
        }
    }

    #[test]
    fn file_of_a_newer_release_is_kept() {
        let (dir, file, table) = stored();
        let newer = [MAGIC, &[FORMAT + 1], b"anything"].concat();
        std::fs::write(file.path(), &newer).expect("written");
        assert!(file.read_table().is_err_and(|why| why.contains("format 2")));
        file.write_table(&table).expect("written");
        assert_eq!(file.read_table(), Ok(Some(table)));
        let aside = std::fs::read(dir.path().join("access.format-2"));
        assert_eq!(aside.expect("kept"), newer);
    }
}

//! The file of `--settings`: cluster settings by name, checked before any process starts.

use std::path::Path;

use catena_input::{limits, text};
use catena_proto::settings::{Settings, names};

use crate::cli::exit::Failure;
use crate::config::schema;

/// The settings of a new cluster: the file's, and the defaults for what it does not name.
pub(crate) fn read(path: Option<&Path>) -> Result<Settings, Failure> {
    let Some(path) = path else {
        return Ok(Settings::default());
    };
    let wrong = |why: String| {
        let help = format!("the settings are {}", names());
        Failure::usage(format!("--settings {}", path.display()), why, help)
    };
    let text = text::read_file(path, limits::CONFIG).map_err(|why| {
        let what = format!("--settings {}", path.display());
        Failure::usage(
            what,
            why.to_string(),
            "name a TOML file that is saved as UTF-8",
        )
    })?;
    schema::settings(&text).map_err(wrong)
}

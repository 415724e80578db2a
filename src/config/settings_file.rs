//! Reads the `--settings` file of a new cluster, which is validated before any process starts.

use std::path::Path;

use catena_input::{limits, text};
use catena_proto::settings::{Settings, names};

use crate::cli::exit::Failure;
use crate::config::schema;

/// Returns the settings in the file, with defaults for the rest, or all defaults without a file.
pub(crate) fn read(path: Option<&Path>) -> Result<Settings, Failure> {
    let Some(path) = path else {
        return Ok(Settings::default());
    };
    let invalid = |why: String| {
        let help = format!("the settings are {}", names());
        Failure::usage(format!("--settings {}", path.display()), why, help)
    };
    let text = text::read_file(path, limits::CONFIG).map_err(|why| {
        let what = format!("--settings {}", path.display());
        Failure::usage(what, why.to_string(), "pass a TOML file in UTF-8")
    })?;
    schema::settings(&text).map_err(invalid)
}

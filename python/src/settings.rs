//! The CLI's readers of paths, files and endpoints, so that both accept the same forms.

use std::io;
use std::path::PathBuf;

use catena_input::{address, limits, path, text};
use pyo3::prelude::*;

use crate::convert::invalid;

/// Expands `~` and variables.
#[pyfunction]
pub(crate) fn expand_path(path: String) -> PyResult<String> {
    let resolved = path::resolve(path.as_ref()).map_err(invalid)?;
    Ok(resolved.path.to_string_lossy().into_owned())
}

/// Returns the text of a configuration file, which is empty if the file does not exist.
#[pyfunction]
pub(crate) fn read_config(path: String) -> PyResult<String> {
    let missing = [io::ErrorKind::NotFound, io::ErrorKind::NotADirectory];
    match text::read_file(&PathBuf::from(&path), limits::CONFIG) {
        Err(why) if missing.contains(&why.kind()) => Ok(String::new()),
        text => text.map_err(|why| invalid(format!("{path}: {why}"))),
    }
}

/// Returns the `HOST:PORT` of each endpoint in a list, and true if one is written as `https://`.
#[pyfunction]
pub(crate) fn parse_endpoints(list: &str) -> PyResult<(Vec<String>, bool)> {
    let (mut endpoints, mut is_https) = (Vec::new(), false);
    for word in address::split_list(list) {
        let url = word.split_once("://");
        let secure = url.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("https"));
        is_https |= secure.is_some();
        let parsed = address::parse(secure.map_or(word, |(_, rest)| rest.trim_end_matches('/')));
        endpoints.push(parsed.map_err(|why| invalid(format!("endpoint {word:?}: {why}")))?);
    }
    Ok((endpoints, is_https))
}

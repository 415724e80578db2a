//! Expansion of `~` and environment variables in paths that no shell has expanded.

use std::path::{Path, PathBuf};

use url::Url;

/// The result of [`resolve`]: a path, and possibly a warning for the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resolved {
    /// The path to use: expanded, or as written if there is a warning.
    pub path: PathBuf,
    /// A warning that a `~` or a variable was left unexpanded because the literal path exists. The
    /// caller must show it.
    pub warning: Option<String>,
}

/// Expands a leading `~`, and `$NAME` or `${NAME}`. A path that starts with `./` is literal.
///
/// Earlier releases took every path literally, and so created directories named `~`. A path that
/// exists as written is therefore used as written, with a warning: its data is never left behind.
///
/// # Errors
/// The path is empty, or refers to a variable that is not set or to another user's home.
pub fn resolve(path: &Path) -> Result<Resolved, String> {
    resolve_with(
        path,
        |name| std::env::var(name).ok(),
        |path| path.symlink_metadata().is_ok(),
    )
}

fn resolve_with(
    path: &Path,
    variable: impl Fn(&str) -> Option<String>,
    exists: impl Fn(&Path) -> bool,
) -> Result<Resolved, String> {
    let resolved = |path: &Path, warning| Resolved {
        path: path.to_owned(),
        warning,
    };
    if path.as_os_str().is_empty() {
        return Err("the path is empty".into());
    }
    let Some(text) = path.to_str().filter(|text| has_reference(text)) else {
        return Ok(resolved(path, None));
    };
    let expanded = expand(text, &variable);
    let is_literal_directory = |dir: &Path| dir.to_str().is_some_and(has_reference) && exists(dir);
    if exists(path) || expanded.is_err() && path.parent().is_some_and(is_literal_directory) {
        let literal = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let advice = expanded.map_or_else(
            |_| String::new(),
            |expanded| format!("; move it to {expanded} to use that path"),
        );
        let warning = format!(
            "`{text}` is not expanded, because the literal path {} is in use{advice}",
            literal.display()
        );
        return Ok(resolved(path, Some(warning)));
    }
    Ok(resolved(Path::new(&expanded?), None))
}

/// Returns true if the path contains a `~` or a variable to expand. A `$` inside a name, as in
/// `a$b`, and a `~` that starts a file name are ordinary characters.
fn has_reference(text: &str) -> bool {
    let has_home = text == "~" || text.starts_with('~') && text.contains('/');
    let has_variable = text.contains("${") || text.split('/').any(|name| name.starts_with('$'));
    !text.starts_with("./") && (has_home || has_variable)
}

fn expand(text: &str, variable: &impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let text = match text.strip_prefix('~') {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("${{HOME}}{rest}"),
        Some(_) => {
            return Err(format!(
                "`{text}`: ~USER is not expanded; write the full path"
            ));
        }
        None => text.to_owned(),
    };
    let lookup = |name: &str| {
        let value = variable(name).filter(|value| !value.is_empty());
        value.map(Some).ok_or(())
    };
    match shellexpand::env_with_context(&text, lookup) {
        Ok(expanded) => Ok(expanded.into_owned()),
        Err(unset) => Err(format!(
            "the variable {} is not set or is empty: set it, or write the full path",
            unset.var_name
        )),
    }
}

/// Returns the URL of a snapshot store, which may be given as a URL or as a directory.
///
/// # Errors
/// The directory is relative, or cannot be expanded.
pub fn store_url(text: &str) -> Result<String, String> {
    let text = text.trim();
    let directory = match text.strip_prefix("file://") {
        Some(rest) if rest.starts_with(['~', '$']) => rest,
        _ if text.contains("://") || Url::parse(text).is_ok() => return Ok(text.to_owned()),
        _ => text,
    };
    // No release accepted these forms before, so no store exists under a literal `~`.
    let resolved = resolve_with(
        Path::new(directory),
        |name| std::env::var(name).ok(),
        |_| false,
    )?;
    let url = Url::from_file_path(resolved.path);
    url.map(String::from).map_err(|()| {
        format!("`{text}` is relative: write an absolute path, or a URL such as file:///srv/catena")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(text: &str, existing: &str) -> Result<(String, bool), String> {
        let variable = |name: &str| match name {
            "HOME" => Some("/home/ada".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        let found = resolve_with(Path::new(text), variable, |path| path == existing)?;
        Ok((found.path.display().to_string(), found.warning.is_some()))
    }

    #[test]
    fn references_are_expanded_and_other_paths_stay() {
        for text in ["~/db", "$HOME/db", "${HOME}/db"] {
            assert_eq!(resolved(text, ""), Ok(("/home/ada/db".into(), false)));
        }
        for text in ["db", "/srv/a$b", "/srv/~/db", "~draft", "./~/db", "./$HOME"] {
            assert_eq!(resolved(text, ""), Ok((text.into(), false)));
        }
        for text in ["", "$UNSET/db", "$EMPTY/db", "~bob/db"] {
            assert!(resolved(text, "").is_err(), "{text}");
        }
    }

    #[test]
    fn a_path_that_exists_literally_is_kept_with_a_warning() {
        for (text, existing) in [
            ("~/db", "~/db"),
            ("$HOME/db", "$HOME/db"),
            ("/mnt/$UNSET/new", "/mnt/$UNSET"),
        ] {
            assert_eq!(resolved(text, existing), Ok((text.into(), true)));
        }
    }

    #[test]
    fn a_store_is_a_url_or_an_absolute_directory() {
        assert_eq!(store_url("/srv/a b"), Ok("file:///srv/a%20b".into()));
        for url in ["file:///srv/~/x", "s3://bucket/prefix"] {
            assert_eq!(store_url(url), Ok(url.into()));
        }
        assert!(store_url("snapshots").is_err());
    }
}

//! The config keys that nodes and masters share, and the rule that a flag wins over the file.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use catena_input::{address, limits, path, quantity, text};
use clap::ValueEnum;

use super::config::{bad, needed};
use super::logging::LogFormat;
use crate::cli::exit::Failure;
use crate::config::schema::Scalar;

/// The logging keys of the file, and the messages that wait until logging has started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Startup {
    pub(crate) log: Option<String>,
    pub(crate) log_format: Option<LogFormat>,
    warnings: Vec<String>,
}

impl Startup {
    /// Takes the logging keys of a file.
    pub(crate) fn new(log: Option<String>, format: Option<Scalar>) -> Result<Self, Failure> {
        let parse = |text: &str| {
            LogFormat::from_str(text, true).map_err(|_| format!("`{text}` is not text or json"))
        };
        Ok(Self {
            log,
            log_format: key("log_format", None, format, parse)?,
            warnings: Vec::new(),
        })
    }

    /// Adds a message.
    pub(crate) fn warn(&mut self, warning: String) {
        self.warnings.push(warning);
    }

    /// Logs the waiting messages.
    pub(crate) fn log_warnings(&self) {
        for warning in &self.warnings {
            tracing::warn!("{warning}");
        }
    }

    /// Expands `~` and variables in the path of the key `name`.
    pub(crate) fn path(
        &mut self,
        name: &str,
        path: Option<PathBuf>,
    ) -> Result<Option<PathBuf>, Failure> {
        let Some(path) = path else { return Ok(None) };
        let resolved = path::resolve(&path)
            .map_err(|why| bad(name, why, "write a path such as /srv/catena"))?;
        self.warnings
            .extend(resolved.warning.map(|warning| format!("{name}: {warning}")));
        Ok(Some(resolved.path))
    }

    /// Returns the data directory.
    pub(crate) fn dir(&mut self, dir: Option<PathBuf>) -> Result<PathBuf, Failure> {
        needed(self.path("dir", dir)?, "dir")
    }

    /// Returns the address that peers dial. A wildcard such as `0.0.0.0` would lead each peer to
    /// itself, so it is replaced by the local address on the route to the masters.
    pub(crate) fn advertise(
        &mut self,
        given: Option<String>,
        listen: SocketAddr,
        masters: &[String],
    ) -> Result<String, Failure> {
        let advertise = given.unwrap_or_else(|| listen.to_string());
        let parsed = advertise.parse::<SocketAddr>().ok();
        let Some(wildcard) = parsed.filter(|address| address.ip().is_unspecified()) else {
            return Ok(advertise);
        };
        let ip = address::local_ip_towards(masters, wildcard.ip()).ok_or_else(|| {
            bad(
                "advertise",
                format!(
                    "peers cannot dial {wildcard}, and no route to a master shows a better address"
                ),
                "set `advertise` to the HOST:PORT at which other machines reach this process",
            )
        })?;
        let found = SocketAddr::new(ip, wildcard.port());
        self.warnings.push(format!(
            "advertising {found}, the address on the route to the masters, in place of {wildcard}; \
             set `advertise` to choose another"
        ));
        Ok(found.to_string())
    }
}

/// Reads the file that `--config` names; without one the text is empty.
pub(crate) fn read(file: Option<&Path>) -> Result<String, Failure> {
    let Some(file) = file else {
        return Ok(String::new());
    };
    text::read_file(file, limits::CONFIG).map_err(|why| {
        bad(
            format!("reading {}", file.display()),
            why.to_string(),
            "--config names a TOML file; save it as UTF-8",
        )
    })
}

/// Returns the value of a flag or variable, or else that of the file's key `name`. The file's
/// value is checked in either case.
pub(crate) fn key<T>(
    name: &str,
    flag: Option<T>,
    file: Option<Scalar>,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, Failure> {
    let file = file.map(|value| parse(&value.to_string())).transpose();
    let file = file.map_err(|why| bad(name, why, &format!("fix `{name}` in the --config file")))?;
    Ok(flag.or(file))
}

/// Returns an address to listen on; the default is `port` on loopback.
pub(crate) fn listen(
    name: &str,
    flag: Option<SocketAddr>,
    file: Option<Scalar>,
    port: u16,
) -> Result<SocketAddr, Failure> {
    // An overridden host name need not resolve.
    let file = file.filter(|_| flag.is_none());
    let given = key(name, flag, file, address::listen)?;
    Ok(given.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], port))))
}

/// Returns the id of a node or master.
pub(crate) fn id(name: &str, flag: Option<u64>, file: Option<Scalar>) -> Result<u64, Failure> {
    match needed(key(name, flag, file, quantity::number)?, name)? {
        0 => Err(bad(
            name,
            "ids begin at 1",
            "number the processes 1, 2, 3 and so on",
        )),
        id => Ok(id),
    }
}

/// Returns the URL of the snapshot store; an empty value means that there is none.
pub(crate) fn snapshot_store(given: Option<String>) -> Result<Option<String>, Failure> {
    let given = given.filter(|text| !text.trim().is_empty());
    let url = given.map(|text| path::store_url(&text)).transpose();
    url.map_err(|why| {
        bad(
            "snapshot_store",
            why,
            "name a directory or a bucket that all processes reach",
        )
    })
}

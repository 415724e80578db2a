//! Values that are parsed from files, and parsed again when the files change.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: reads files on a blocking thread"
)]

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use catena_input::{limits, text};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits::RELOAD_TIMEOUT;

/// The reason why a connector's certificates, key or token cannot be used.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum LoadError {
    #[error("cannot read {0:?}: {1}")]
    Unreadable(Source, String),
    #[error("{0:?}: {1}")]
    Invalid(Source, String),
    /// A setting needs TLS, for this reason.
    #[error("{0}: give the cluster's CA certificate too")]
    NoCa(&'static str),
    #[error("this system has no CA certificates: give the cluster's CA certificate")]
    NoSystemCas,
    #[error("the server name is not a host name or an IP address: omit scheme and port")]
    ServerName,
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    #[error(transparent)]
    Panicked(Arc<tokio::task::JoinError>),
}

/// A file or a constant that holds a certificate, key or token. `Debug` hides the contents.
#[derive(Clone)]
pub(super) struct Source {
    /// The kind of content, for errors.
    kind: &'static str,
    origin: Origin,
}

#[derive(Clone)]
enum Origin {
    File(PathBuf),
    Memory(Arc<[u8]>),
}

impl Source {
    pub(super) fn file(kind: &'static str, path: impl Into<PathBuf>) -> Self {
        let origin = Origin::File(path.into());
        Self { kind, origin }
    }

    pub(super) fn memory(kind: &'static str, bytes: impl AsRef<[u8]>) -> Self {
        let origin = Origin::Memory(bytes.as_ref().into());
        Self { kind, origin }
    }

    fn to_input(&self) -> Result<Input, LoadError> {
        let text = match &self.origin {
            Origin::File(path) => text::read_file(path, limits::CONFIG),
            Origin::Memory(bytes) => text::read(&bytes[..], limits::CONFIG),
        };
        let text = text.map_err(|why| LoadError::Unreadable(self.clone(), why.to_string()))?;
        Ok(Input {
            source: self.clone(),
            text: catena_input::pem::normalize(&text),
        })
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Origin::File(path) = &self.origin else {
            return write!(f, "the given {}", self.kind);
        };
        let path = path.to_string_lossy();
        // A secret that was given in place of its file must not reach an error.
        let is_token = path.parse::<catena_proto::access::Token>().is_ok();
        if is_token || path.contains("-----BEGIN") {
            write!(
                f,
                "the {} file (the value is its contents; give the path of a file)",
                self.kind
            )
        } else {
            write!(f, "the {} file {path}", self.kind)
        }
    }
}

/// The text of a [`Source`] at one time. It has no `Debug`, because it may hold a secret.
#[derive(Clone)]
pub(super) struct Input {
    source: Source,
    pub(super) text: String,
}

impl Input {
    /// Returns the error for a text that cannot be used.
    pub(super) fn error(&self, why: impl fmt::Display) -> LoadError {
        LoadError::Invalid(self.source.clone(), why.to_string())
    }

    /// Returns the current text. A pipe can be read only once, so it keeps its first text.
    fn reread(&self) -> Result<Self, LoadError> {
        match &self.source.origin {
            Origin::File(path)
                if path
                    .metadata()
                    .ok()
                    .is_none_or(|metadata| metadata.is_file()) =>
            {
                self.source.to_input()
            }
            _ => Ok(self.clone()),
        }
    }
}

type Parse<T> = Box<dyn Fn(&[Input]) -> Result<T, LoadError> + Send + Sync>;

/// A value that follows its files. While they are unusable, it keeps the last good value.
pub(super) struct Reloading<T> {
    latest: Arc<Mutex<Latest<T>>>,
    /// Locked during a reload, so that a hanging file system occupies only one thread. `None` if
    /// no source is a file.
    reloader: Option<Arc<tokio::sync::Mutex<Reloader<T>>>>,
}

struct Latest<T> {
    value: T,
    /// The number of reloads that have changed the value.
    changes: u64,
    /// The start of the last reload; `None` if the next use must reload.
    checked: Option<Instant>,
}

struct Reloader<T> {
    /// The texts from which the current value was parsed.
    inputs: Vec<Input>,
    parser: Parse<T>,
    /// The last error, which is logged only once.
    logged: Option<String>,
}

impl<T: Clone + Send + 'static> Reloading<T> {
    /// Reads and parses the sources. This function blocks.
    pub(super) fn load(
        sources: Vec<Source>,
        parser: impl Fn(&[Input]) -> Result<T, LoadError> + Send + Sync + 'static,
    ) -> Result<Self, LoadError> {
        let inputs: Result<Vec<_>, _> = sources.iter().map(Source::to_input).collect();
        let inputs = inputs?;
        let latest = Latest {
            value: parser(&inputs)?,
            changes: 0,
            checked: None,
        };
        let has_files = sources
            .iter()
            .any(|source| matches!(source.origin, Origin::File(_)));
        let reloader = Reloader {
            inputs,
            parser: Box::new(parser),
            logged: None,
        };
        Ok(Self {
            latest: Arc::new(Mutex::new(latest)),
            reloader: has_files.then(|| Arc::new(reloader.into())),
        })
    }

    /// Returns the number of reloads that have changed the value.
    pub(super) fn changes(&self) -> u64 {
        self.latest.lock().changes
    }

    /// Makes the next use reload.
    pub(super) fn expire(&self) {
        self.latest.lock().checked = None;
    }

    /// Returns the value as of at most `age_max` ago, or the last one if the files are slow.
    pub(super) async fn current(&self, age_max: Duration) -> T {
        let Some(reloader) = &self.reloader else {
            return self.latest.lock().value.clone();
        };
        let asked = Instant::now();
        let is_fresh = move |latest: &Mutex<Latest<T>>| {
            latest
                .lock()
                .checked
                .is_some_and(|at| at + age_max >= asked)
        };
        if !is_fresh(&self.latest) {
            let (reloader, latest) = (Arc::clone(reloader), Arc::clone(&self.latest));
            let reload = async move {
                let mut reloader = reloader.lock_owned().await;
                // Callers that waited for the same reload share the next one.
                if !is_fresh(&latest) {
                    drop(tokio::task::spawn_blocking(move || reloader.reload(&latest)).await);
                }
            };
            // A task, because tonic stops polling a connection attempt that no request waits for.
            // Such a caller would be handed the lock, and keep it.
            let ended = tokio::spawn(tokio::time::timeout(RELOAD_TIMEOUT, reload)).await;
            if !matches!(ended, Ok(Ok(()))) {
                self.latest.lock().checked = Some(asked);
            }
        }
        self.latest.lock().value.clone()
    }
}

impl<T> Reloader<T> {
    fn reload(&mut self, latest: &Mutex<Latest<T>>) {
        let started = Instant::now();
        match self.parse_if_changed().map_err(|why| why.to_string()) {
            Ok(value) => {
                self.logged = None;
                if let Some(value) = value {
                    let mut latest = latest.lock();
                    latest.value = value;
                    latest.changes += 1;
                }
            }
            Err(why) if self.logged.as_ref() == Some(&why) => {}
            Err(why) => {
                tracing::warn!(why, "cannot reload a file; keeping its previous contents");
                self.logged = Some(why);
            }
        }
        latest.lock().checked = Some(started);
    }

    fn parse_if_changed(&mut self) -> Result<Option<T>, LoadError> {
        let inputs: Result<Vec<_>, _> = self.inputs.iter().map(Input::reread).collect();
        let inputs = inputs?;
        if inputs
            .iter()
            .zip(&self.inputs)
            .all(|(new, old)| new.text == old.text)
        {
            return Ok(None);
        }
        let value = (self.parser)(&inputs)?;
        self.inputs = inputs;
        Ok(Some(value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_changed_file_is_used_and_an_unusable_one_is_not() {
        let path = std::env::temp_dir().join(format!("catena-reload-{}", std::process::id()));
        let write = |text: &str| std::fs::write(&path, text).expect("written");
        let parser = |inputs: &[Input]| {
            inputs[0]
                .text
                .trim()
                .parse::<u8>()
                .map_err(|why| inputs[0].error(why))
        };
        write("\u{feff}  1\r\n");
        let number = Reloading::load(vec![Source::file("number", &path)], parser).expect("valid");
        let reloader = number.reloader.as_ref().expect("a file");
        for (text, expected) in [("x", 1), ("2", 2), ("", 2), ("3", 3)] {
            write(text);
            number.expire();
            number.current(Duration::from_secs(3600)).await;
            // On a busy machine, the reload may outlast the wait for it.
            drop(reloader.lock().await);
            assert_eq!(number.latest.lock().value, expected, "{text:?}");
        }
        assert_eq!(number.changes(), 2);
        std::fs::remove_file(&path).expect("removed");
        assert_eq!(number.current(Duration::ZERO).await, 3);
    }

    #[tokio::test]
    async fn a_caller_that_is_no_longer_polled_does_not_keep_the_lock() {
        let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let file = Reloading::load(vec![Source::file("any", manifest)], |_| Ok(())).expect("read");
        let reloader = file.reloader.as_ref().expect("a file");
        let held = reloader.lock().await;
        let mut abandoned = Box::pin(file.current(Duration::ZERO));
        assert!(futures::poll!(&mut abandoned).is_pending());
        tokio::task::yield_now().await;
        drop(held);
        let locked = tokio::time::timeout(Duration::from_secs(60), reloader.lock()).await;
        assert!(locked.is_ok());
    }
}

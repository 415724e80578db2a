//! The profiles file: named sets of endpoints and credentials, one TOML table each.
//!
//! Errors never quote a value, because a token may have been pasted into the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use catena_input::{limits, text};
use toml::{Table, Value};

use super::atomic_file::AtomicFile;
use super::exit::Failure;
use super::output::note;

/// The profile that applies if none is selected and no endpoints are given.
pub(crate) const DEFAULT_PROFILE: &str = "default";
const FILE_VARIABLE: &str = "CATENA_PROFILES_FILE";

/// A connection setting, which is a flag, a variable and a key of a profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Setting {
    Endpoints,
    CaFile,
    CertFile,
    KeyFile,
    TokenFile,
    ServerName,
}

/// The values of connection settings. Endpoints are one comma-separated list.
pub(crate) type Settings = BTreeMap<Setting, OsString>;

impl Setting {
    pub(crate) const ALL: [Self; 6] = [
        Self::Endpoints,
        Self::CaFile,
        Self::CertFile,
        Self::KeyFile,
        Self::TokenFile,
        Self::ServerName,
    ];

    /// Returns the name of the flag, without its dashes.
    pub(crate) const fn flag(self) -> &'static str {
        match self {
            Self::Endpoints => "endpoints",
            Self::CaFile => "ca-file",
            Self::CertFile => "cert-file",
            Self::KeyFile => "key-file",
            Self::TokenFile => "token-file",
            Self::ServerName => "server-name",
        }
    }

    fn name(self) -> String {
        self.flag().replace('-', "_")
    }

    pub(super) const fn is_credential(self) -> bool {
        matches!(self, Self::CertFile | Self::KeyFile | Self::TokenFile)
    }

    pub(crate) const fn is_path(self) -> bool {
        self.is_credential() || matches!(self, Self::CaFile)
    }

    /// Expands `~` and variables in this setting's path.
    pub(crate) fn resolve_path(self, path: &Path) -> Result<PathBuf, Failure> {
        let what = format!("--{}", self.flag());
        expand(path).map_err(|why| Failure::usage(what, why, "give the path of a file"))
    }
}

fn expand(path: &Path) -> Result<PathBuf, String> {
    let resolved = catena_input::path::resolve(path)?;
    if let Some(warning) = resolved.warning {
        note(&format!("warning: {warning}\n"));
    }
    Ok(resolved.path)
}

/// The contents of the profiles file.
pub(crate) struct Profiles {
    /// Empty if no variable names a home directory.
    path: PathBuf,
    text: String,
    profiles: BTreeMap<String, Settings>,
}

impl Profiles {
    /// Reads the file. A missing file has no profiles.
    pub(crate) fn load() -> Result<Self, Failure> {
        let variable = |name| {
            std::env::var_os(name)
                .filter(|value| !value.is_empty())
                .map(PathBuf::from)
        };
        let path = match variable(FILE_VARIABLE) {
            Some(path) => expand(&path)
                .map_err(|why| Failure::usage(FILE_VARIABLE, why, "give the path of a file"))?,
            None => variable("XDG_CONFIG_HOME")
                .filter(|dir| dir.is_absolute())
                .or_else(|| Some(variable("HOME")?.join(".config")))
                .map_or_else(PathBuf::new, |dir| dir.join("catena/profiles.toml")),
        };
        match text::read_file(&path, limits::CONFIG) {
            Ok(text) => Self::parse(path, text),
            Err(why) if matches!(why.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                Self::parse(path, String::new())
            }
            Err(why) => Err(invalid(&path, why.to_string())),
        }
    }

    /// Parses the `text` of the file at `path`.
    pub(super) fn parse(path: PathBuf, text: String) -> Result<Self, Failure> {
        let profiles = parse_tables(&text).map_err(|why| invalid(&path, why))?;
        Ok(Self {
            path,
            text,
            profiles,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.profiles.contains_key(name)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.profiles.keys().map(String::as_str)
    }

    /// Returns a profile as it is written.
    pub(crate) fn get(&self, name: &str) -> Result<&Settings, Failure> {
        self.profiles.get(name).ok_or_else(|| {
            let names = self.names().collect::<Vec<_>>().join(", ");
            let help = if names.is_empty() {
                "create it with `catena profile set`".to_owned()
            } else {
                format!("the profiles are {names}")
            };
            let why = format!("there is no such profile in {}", self.path.display());
            Failure::usage(format!("profile {name:?}"), why, help)
        })
    }

    /// Returns a profile with its paths expanded, and relative ones joined to the file's directory.
    pub(crate) fn resolved(&self, name: &str) -> Result<Settings, Failure> {
        let mut settings = self.get(name)?.clone();
        let dir = self.path.parent().unwrap_or(Path::new(""));
        for (key, value) in settings.iter_mut().filter(|(key, _)| key.is_path()) {
            let path = expand(Path::new(value));
            let path =
                path.map_err(|why| invalid(&self.path, format!("{name}.{}: {why}", key.name())))?;
            *value = dir.join(path).into();
        }
        Ok(settings)
    }

    /// Replaces or, with `None`, removes a profile in memory. The text of the others is kept.
    pub(crate) fn replace(&mut self, name: &str, settings: Option<Settings>) {
        let table = settings.as_ref().map(|settings| render(name, settings));
        match settings {
            Some(settings) => self.profiles.insert(name.to_owned(), settings),
            None => self.profiles.remove(name),
        };
        self.text = spliced(&self.text, name, &table.unwrap_or_default());
        // TOML has other ways to write a table, which the splice does not know.
        if parse_tables(&self.text).ok().as_ref() != Some(&self.profiles) {
            let tables = self
                .profiles
                .iter()
                .map(|(name, profile)| render(name, profile));
            self.text = tables.collect::<Vec<_>>().join("\n");
        }
    }

    /// Writes the file atomically, and creates its directory if necessary.
    pub(crate) fn save(&self) -> Result<(), Failure> {
        let help = format!("set {FILE_VARIABLE} to a path that you may write");
        let Some(dir) = self.path.parent() else {
            return Err(Failure::local(
                "writing the profiles",
                "HOME is not set",
                help,
            ));
        };
        let write = || {
            std::fs::create_dir_all(dir)?;
            let (replacement, mut file) = AtomicFile::begin(&self.path)?;
            file.write_all(self.text.as_bytes())?;
            replacement.commit(&file)
        };
        write().map_err(|why| Failure::local(format!("writing {}", self.path.display()), why, help))
    }
}

fn invalid(path: &Path, why: String) -> Failure {
    let keys = Setting::ALL.map(Setting::name).join(", ");
    let help = format!("write one TOML table per profile, such as [prod], with the keys {keys}");
    Failure::usage(format!("profiles file {}", path.display()), why, help)
}

fn parse_tables(text: &str) -> Result<BTreeMap<String, Settings>, String> {
    let tables: Table = text.parse().map_err(|why: toml::de::Error| {
        let before = why.span().and_then(|span| text.get(..span.start));
        let line = before.unwrap_or_default().matches('\n').count() + 1;
        format!("line {line}: {}", why.message())
    })?;
    let parse = |(name, table): (String, Value)| {
        let Value::Table(table) = table else {
            return Err(format!(
                "`{name}` is outside a profile: put a line such as [default] above it"
            ));
        };
        let settings = table.iter().map(|(key, value)| parse_setting(key, value));
        let settings = settings.collect::<Result<_, _>>();
        let settings = settings.map_err(|why| format!("profile {name}: {why}"))?;
        Ok((name, settings))
    };
    tables.into_iter().map(parse).collect()
}

fn parse_setting(name: &str, value: &Value) -> Result<(Setting, OsString), String> {
    let key = Setting::ALL.into_iter().find(|key| key.name() == name);
    let key = key.ok_or_else(|| match name {
        "token" => "a profile holds no token: put it in a file, and set `token_file`".to_owned(),
        _ => format!("unknown key `{name}`"),
    })?;
    let text = match (key, value) {
        (_, Value::String(text)) => Some(text.clone()),
        (Setting::Endpoints, Value::Array(items)) => {
            let items: Option<Vec<_>> = items.iter().map(Value::as_str).collect();
            items.map(|items| items.join(","))
        }
        _ => None,
    };
    let text = text.ok_or_else(|| format!("`{name}` must be a string in quotes"))?;
    Ok((key, text.into()))
}

fn render(name: &str, settings: &Settings) -> String {
    let values = settings
        .iter()
        .map(|(key, value)| (key.name(), Value::from(value.to_string_lossy().as_ref())));
    Table::from_iter([(name.to_owned(), Value::Table(values.collect()))]).to_string()
}

/// Returns `text` with `table` in place of the table `name`, or after all others.
fn spliced(text: &str, name: &str, table: &str) -> String {
    let lines: Vec<&str> = text.split_inclusive('\n').collect();
    let header = format!("[{name}]");
    let Some(start) = lines
        .iter()
        .position(|line| line.trim().starts_with(&header))
    else {
        let gap = if text.is_empty() { "" } else { "\n" };
        return format!("{text}{gap}{table}");
    };
    let body = lines[start + 1..]
        .iter()
        .take_while(|line| !line.trim().starts_with('['));
    // Comments after the last key belong to the next table.
    let is_key = |line: &&&str| !line.trim().is_empty() && !line.trim().starts_with('#');
    let keys = body.enumerate().filter(|(_, line)| is_key(line)).last();
    let end = start + 1 + keys.map_or(0, |(at, _)| at + 1);
    format!(
        "{}{table}{}",
        lines[..start].concat(),
        lines[end..].concat()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Profiles, Failure> {
        Profiles::parse("p.toml".into(), text.into())
    }

    #[test]
    fn an_invalid_file_gets_an_error_that_quotes_no_value() {
        for (text, expected) in [
            ("[a]\ntoken = 'secret'", "set `token_file`"),
            ("[a]\nca = 'secret'", "profile a: unknown key `ca`"),
            ("[a]\nca_file = ['secret']", "`ca_file` must be a string"),
            ("token_file = 'secret'", "outside a profile"),
            ("[a]\n\ntoken_file = secret", "line 3: "),
        ] {
            let why = parse(text).err().expect("invalid").why;
            assert!(why.contains(expected) && !why.contains("secret"), "{why}");
        }
        let unknown = parse("[a]\n[b]")
            .expect("valid")
            .resolved("c")
            .expect_err("unknown");
        assert_eq!(unknown.help, "the profiles are a, b");
    }

    #[test]
    fn replacing_a_profile_keeps_the_text_of_the_others() {
        let settings = || Some(Settings::from([(Setting::Endpoints, "n:1".into())]));
        let mut profiles = parse("# one\n[a]\nca_file = 'x'\n\n# two\n[b] # b\n").expect("valid");
        profiles.replace("a", settings());
        assert_eq!(
            profiles.text,
            "# one\n[a]\nendpoints = \"n:1\"\n\n# two\n[b] # b\n"
        );
        profiles.replace("a", None);
        assert_eq!(profiles.text, "# one\n\n# two\n[b] # b\n");

        let mut inline = parse("a = { ca_file = 'x' }\n").expect("valid");
        inline.replace("a", settings());
        assert_eq!(inline.text, "[a]\nendpoints = \"n:1\"\n");
    }
}

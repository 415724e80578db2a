//! The security options of nodes and masters: TLS, authorization, and their files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use catena_input::quantity;
use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::{
    AuthMode, EXPIRY_WARNING_DEFAULT, KeyPairFiles, SecurityConfig, TlsFiles, TlsMode,
};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use super::{bad_config, expand_path, key};
use crate::cli::exit::Failure;
use crate::config::schema::{self, SecurityKeys};

const HEADING: &str = "Security options";
/// The name of the deny file in the data directory, unless `deny_file` is set.
const DENY_FILE: &str = "deny.txt";

/// The security flags of both `serve node` and `serve master`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct SecurityFlags {
    /// Use of TLS; to secure a running cluster, take all processes through the modes in order
    /// [default: off]
    #[arg(long, env = "CATENA_TLS", value_name = "MODE", help_heading = HEADING, ignore_case = true,
          value_parser = mode_parser(TlsMode::ALL, TlsMode::name, TlsMode::about))]
    tls: Option<TlsMode>,
    /// Authorization of clients and operators; audit needs --tls dial or require, and enforce needs
    /// --tls require. Required if a port is not on loopback [default: off]
    #[arg(long, env = "CATENA_AUTH", value_name = "MODE", help_heading = HEADING, ignore_case = true,
          value_parser = mode_parser(AuthMode::ALL, AuthMode::name, AuthMode::about))]
    pub(super) auth: Option<AuthMode>,
    /// Directory with the files of `catena cert`. The process uses ca.pem, and the certificate and
    /// key of its own ID, unless --tls-ca, --tls-cert or --tls-key names another file
    #[arg(long, env = "CATENA_TLS_DIR", value_name = "DIR", help_heading = HEADING)]
    tls_dir: Option<PathBuf>,
    /// PEM file with the certificate that names this process, as `catena cert` creates it. All PEM
    /// files are reloaded when they change
    #[arg(long, env = "CATENA_TLS_CERT", value_name = "FILE", help_heading = HEADING)]
    tls_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-cert
    #[arg(long, env = "CATENA_TLS_KEY", value_name = "FILE", help_heading = HEADING)]
    tls_key: Option<PathBuf>,
    /// PEM file with the CAs that vouch for nodes, masters, admins and users
    #[arg(long, env = "CATENA_TLS_CA", value_name = "FILE", help_heading = HEADING)]
    tls_ca: Option<PathBuf>,
    /// PEM file with further CAs that vouch only for users [default: none]
    #[arg(long, env = "CATENA_TLS_USER_CA", value_name = "FILE", help_heading = HEADING)]
    tls_user_ca: Option<PathBuf>,
    /// Also accept the certificates of the users of this cluster, such as a standby's primary; those
    /// of its admins, nodes and masters stay invalid [default: none]
    #[arg(long, env = "CATENA_TLS_USERS_OF", value_name = "CLUSTER_ID", help_heading = HEADING,
          value_parser = schema::cluster_id)]
    tls_users_of: Option<ClusterId>,
    /// PEM file with the certificate to show to clients, such as one from a public CA [default:
    /// --tls-cert]
    #[arg(long, env = "CATENA_TLS_SERVER_CERT", value_name = "FILE", help_heading = HEADING)]
    tls_server_cert: Option<PathBuf>,
    /// PEM file with the private key of --tls-server-cert
    #[arg(long, env = "CATENA_TLS_SERVER_KEY", value_name = "FILE", help_heading = HEADING)]
    tls_server_key: Option<PathBuf>,
    /// Raise the CERT_EXPIRING alarm this long before a certificate expires [default: 30d, or
    /// less for a short-lived certificate]
    #[arg(long, env = "CATENA_TLS_EXPIRY_WARNING", value_name = "DURATION", help_heading = HEADING,
          value_parser = quantity::duration)]
    tls_expiry_warning: Option<Duration>,
    /// File that lists identities and keys to refuse, for revoking access while no master is
    /// running; it need not exist [default: deny.txt in --dir]
    #[arg(long, env = "CATENA_DENY_FILE", value_name = "FILE", help_heading = HEADING)]
    deny_file: Option<PathBuf>,
}

/// Parses the name of one of `all` modes, in any case.
fn mode<T: Copy>(all: &[T], name: fn(T) -> &'static str, text: &str) -> Result<T, String> {
    let mut modes = all.iter().copied();
    let found = modes.find(|mode| name(*mode).eq_ignore_ascii_case(text.trim()));
    found.ok_or_else(|| {
        let names: Vec<&str> = all.iter().copied().map(name).collect();
        format!("`{text}` is not one of {}", names.join(", "))
    })
}

/// Like [`mode`], and lists the modes in help and completions.
fn mode_parser<T: Copy + Send + Sync>(
    all: &'static [T],
    name: fn(T) -> &'static str,
    about: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    let describe = |mode: &T| PossibleValue::new(name(*mode)).help(about(*mode));
    PossibleValuesParser::new(all.iter().map(describe)).try_map(move |text| mode(all, name, &text))
}

/// Merges flags and file for the process `me`, whose data directory is `dir`. Reads no certificate.
pub(super) fn resolve(
    flags: SecurityFlags,
    file: SecurityKeys,
    me: &Identity,
    dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<SecurityConfig, Failure> {
    let tls = key("tls", flags.tls, file.tls, |text| {
        mode(TlsMode::ALL, TlsMode::name, text)
    })?;
    let auth = key("auth", flags.auth, file.auth, |text| {
        mode(AuthMode::ALL, AuthMode::name, text)
    })?;
    let expiry_warning = key(
        "tls_expiry_warning",
        flags.tls_expiry_warning,
        file.tls_expiry_warning,
        quantity::duration,
    )?;
    let users_of = key(
        "tls_users_of",
        flags.tls_users_of,
        file.tls_users_of,
        schema::cluster_id,
    )?;
    let pem_files = [
        ("tls_dir", flags.tls_dir.or(file.tls_dir)),
        ("tls_cert", flags.tls_cert.or(file.tls_cert)),
        ("tls_key", flags.tls_key.or(file.tls_key)),
        ("tls_ca", flags.tls_ca.or(file.tls_ca)),
        ("tls_user_ca", flags.tls_user_ca.or(file.tls_user_ca)),
        (
            "tls_server_cert",
            flags.tls_server_cert.or(file.tls_server_cert),
        ),
        (
            "tls_server_key",
            flags.tls_server_key.or(file.tls_server_key),
        ),
    ];
    let first_given = pem_files.iter().find(|(_, path)| path.is_some());
    let files = match (tls, first_given) {
        // Neither default is safe: one leaves the ports open, the other cuts off a running cluster.
        (None, Some((name, _))) => {
            return Err(bad_config(
                "tls",
                format!("`{name}` is set, but `tls` is not"),
                "set `tls` to \"require\" for a new cluster, to \"accept\" to begin securing a \
                 running one, or to \"off\" to ignore the certificates",
            ));
        }
        (Some(TlsMode::Off), _) | (_, None) => None,
        _ => Some(tls_files(pem_files, users_of, me, warnings)?),
    };
    let deny_file = expand_path("deny_file", flags.deny_file.or(file.deny_file), warnings)?;
    let config = SecurityConfig {
        tls: tls.unwrap_or(TlsMode::Off),
        auth: auth.unwrap_or(AuthMode::Off),
        files,
        deny_file: Some(deny_file.unwrap_or_else(|| dir.join(DENY_FILE))),
        expiry_warning: expiry_warning.unwrap_or(EXPIRY_WARNING_DEFAULT),
    };
    let help = "docs/operations/security.md describes the modes";
    let checked = config.check();
    checked.map_err(|why| bad_config("security options", why.to_string(), help))?;
    Ok(config)
}

/// Expands the paths, and checks that none is missing.
fn tls_files(
    given: [(&str, Option<PathBuf>); 7],
    users_of: Option<ClusterId>,
    me: &Identity,
    warnings: &mut Vec<String>,
) -> Result<TlsFiles, Failure> {
    let [dir, cert, key, ca, user_ca, server_cert, server_key] =
        given.map(|(name, path)| expand_path(name, path, warnings));
    let (mut cert, mut key, mut ca) = (cert?, key?, ca?);
    if let Some(dir) = dir? {
        let own = crate::cert_dir::identity_files(&dir, me);
        cert.get_or_insert(own.cert);
        key.get_or_insert(own.key);
        ca.get_or_insert(crate::cert_dir::ca_files(&dir).cert);
    }
    let missing = |name: &str, reason: &str| {
        let (flag, variable) = (name.replace('_', "-"), name.to_uppercase());
        let help = format!(
            "pass --{flag}, set CATENA_{variable}, or add `{name} = …` to the --config file"
        );
        bad_config(name, format!("required {reason}, but not set"), &help)
    };
    let own = KeyPairFiles {
        cert: cert.ok_or_else(|| missing("tls_cert", "for TLS"))?,
        key: key.ok_or_else(|| missing("tls_key", "with `tls_cert`"))?,
    };
    let server = match (server_cert?, server_key?) {
        (Some(cert), Some(key)) => Some(KeyPairFiles { cert, key }),
        (Some(_), None) => return Err(missing("tls_server_key", "with `tls_server_cert`")),
        (None, Some(_)) => return Err(missing("tls_server_cert", "with `tls_server_key`")),
        (None, None) => None,
    };
    Ok(TlsFiles {
        own,
        ca: ca.ok_or_else(|| missing("tls_ca", "for TLS"))?,
        user_ca: user_ca?,
        users_of,
        server,
    })
}

#[cfg(test)]
mod tests {
    use catena_proto::ids::NodeId;

    use super::*;
    use crate::config::schema::{NodeFile, parse_toml};

    const FILES: &str = "tls_cert = '/c/n.pem'\ntls_key = '/c/n.key'\ntls_ca = '/c/ca.pem'\n";

    fn merge(flags: SecurityFlags, text: &str) -> Result<SecurityConfig, Failure> {
        let keys = parse_toml::<NodeFile>(text).expect(text).take_common();
        let me = Identity::Node(NodeId::new(2));
        resolve(
            flags,
            keys.security,
            &me,
            Path::new("/data"),
            &mut Vec::new(),
        )
    }

    #[test]
    fn a_flag_overrides_its_key_and_the_deny_file_is_in_the_data_directory() {
        let flags = SecurityFlags {
            tls: Some(TlsMode::Require),
            tls_key: Some("/k".into()),
            ..SecurityFlags::default()
        };
        let text = format!("{FILES}tls = 'dial'\nauth = 'Enforce'\ntls_expiry_warning = '1d'");
        let config = merge(flags, &text).expect("complete");
        assert_eq!(
            (config.tls, config.auth),
            (TlsMode::Require, AuthMode::Enforce)
        );
        let own = config.files.expect("files").own;
        assert_eq!((own.cert, own.key), ("/c/n.pem".into(), "/k".into()));
        assert_eq!(config.deny_file, Some("/data/deny.txt".into()));
        assert_eq!(config.expiry_warning, Duration::from_secs(86_400));
    }

    #[test]
    fn a_directory_gives_the_files_of_the_own_id_that_no_key_names() {
        let text = "tls = 'require'\ntls_dir = '/c'\ntls_ca = '/other.pem'";
        let config = merge(SecurityFlags::default(), text).expect("complete");
        let files = config.files.expect("files");
        assert_eq!(files.own.cert, Path::new("/c/node-2.pem"));
        assert_eq!(files.own.key, Path::new("/c/node-2.key"));
        assert_eq!(files.ca, Path::new("/other.pem"));
    }

    #[test]
    fn tls_is_off_by_default_and_an_explicit_off_ignores_the_files() {
        for text in ["", "tls = 'off'\ntls_cert = '~nobody/n.pem'"] {
            let config = merge(SecurityFlags::default(), text).expect(text);
            assert_eq!((config.tls, config.files), (TlsMode::Off, None));
        }
    }

    #[test]
    fn incomplete_or_conflicting_options_name_the_key_to_set() {
        let on = format!("{FILES}tls = 'accept'\n");
        for (text, expected) in [
            (FILES.to_owned(), "tls: `tls_cert` is set, but `tls` is not"),
            (
                "tls_dir = '/c'".into(),
                "`tls_dir` is set, but `tls` is not",
            ),
            ("tls = true".into(), "not one of off, accept, dial, require"),
            ("tls = 'require'".into(), "set `tls_cert`"),
            ("auth = 'enforce'".into(), "set `tls` to \"require\""),
            (on.replace("tls_key", "#"), "tls_key: required"),
            (on.replace("tls_cert", "#"), "tls_cert: required"),
            (on.replace("tls_ca", "#"), "tls_ca: required"),
            (format!("{on}tls_server_cert = 's'"), "tls_server_key: req"),
            (format!("{on}tls_server_key = 's'"), "tls_server_cert: req"),
            (
                format!("{on}deny_file = ''"),
                "deny_file: the path is empty",
            ),
        ] {
            let failure = merge(SecurityFlags::default(), &text).expect_err(&text);
            let message = format!("{}: {}", failure.what, failure.why);
            assert!(message.contains(expected), "{text}: {message}");
            assert_eq!(failure.status, 2);
        }
    }
}

//! The arguments of `catena import-etcd`, and the connection to etcd that they describe.

use std::path::PathBuf;
use std::time::Duration;

use catena_client::Connector;
use catena_etcd::parse_namespace;

use super::NAME;
use crate::cli::arguments;
use crate::cli::exit::Failure;
use crate::commands::admin::access::password;

const HEADING: &str = "Options for etcd";

/// Arguments of `catena import-etcd`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Keys keep their revisions and versions, and leases their IDs. Users and roles come along, and
history does not. The command only reads from etcd, and needs an admin's credentials for Catena.

The namespace must be empty, and serves no clients until the import has finished. The last step
proves that both sides are equal and that etcd has stopped changing, or fails. So cut every client
off from etcd first: see docs/guide/etcd-move.md. Status 0 means that the import is complete.
After any other status, repeat the command to resume, or pass --cancel.

Examples:
  catena import-etcd old1:2379 --dry-run            # check that everything fits
  catena import-etcd old1:2379,old2:2379            # copy and finish, with the clients stopped
  catena import-etcd old1:2379,old2:2379 --follow   # copy and keep current, beside the clients
  catena import-etcd old1:2379,old2:2379 --finish   # in another shell, once they are cut off
  catena import-etcd old1:2379,old2:2379 --check    # report writes that etcd has had since
  catena import-etcd https://old1:2379 --etcd-ca-file ca.crt --etcd-user root \\
      --etcd-password-file root.password --passwords-file users.txt
  catena import-etcd --cancel")]
#[group(skip)]
#[command(group = clap::ArgGroup::new("step"))]
pub(crate) struct Args {
    /// The members of etcd, as HOST:PORT or URLs, separated by commas
    #[arg(value_name = "ETCD", required_unless_present = "cancel")]
    etcd: Option<String>,
    /// The namespace to fill, as in the nodes' `etcd_namespace`
    #[arg(long, value_name = "NAME", default_value = "default", value_parser = parse_namespace)]
    pub(super) namespace: String,
    /// Copy only the keys with this prefix [default: all, or that of the import that has begun]
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["check", "cancel"])]
    pub(super) prefix: Option<String>,
    /// Keep the copy current and show its lag, until another run has passed --finish
    #[arg(long, group = "step")]
    pub(super) follow: bool,
    /// Run the last step of an import that has begun
    #[arg(long, group = "step")]
    pub(super) finish: bool,
    /// List the writes and renewals that etcd has had since the import; exits with 4 if there are any
    #[arg(long, group = "step")]
    pub(super) check: bool,
    /// Delete the keys of an import that has not finished, and open the empty namespace
    #[arg(long, group = "step")]
    pub(super) cancel: bool,
    /// Only make the checks that precede an import, such as that the keys and users fit
    #[arg(long, group = "step")]
    pub(super) dry_run: bool,
    /// Time for which etcd must have no write and no renewal in the last step [default: a third
    /// of the longest TTL of a lease, from 1s to 30s; 1s after --follow]
    #[arg(long, value_name = "DURATION", value_parser = arguments::duration)]
    pub(super) quiet_time: Option<Duration>,
    /// Copy an etcd that demands credentials into a cluster that does not
    #[arg(long)]
    pub(super) allow_open: bool,
    /// The users and roles to bring; those that exist are never changed
    #[arg(long, value_name = "WHICH", value_enum, default_value_t)]
    pub(super) users: Users,
    /// File with a line NAME:PASSWORD for each user, since etcd reveals no passwords
    #[arg(long, value_name = "FILE", value_parser = arguments::path())]
    pub(super) passwords_file: Option<PathBuf>,
    /// CA certificate of etcd, which turns on TLS [default for https://: the system's CAs]
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), help_heading = HEADING)]
    etcd_ca_file: Option<PathBuf>,
    /// Client certificate for etcd
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), help_heading = HEADING,
          requires = "etcd_key_file")]
    pub(super) etcd_cert_file: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), help_heading = HEADING,
          requires = "etcd_cert_file")]
    etcd_key_file: Option<PathBuf>,
    /// User of etcd; bringing its users needs the role `root`
    #[arg(long, value_name = "NAME", help_heading = HEADING, requires = "etcd_password_file")]
    etcd_user: Option<String>,
    /// File with that user's password; - for stdin
    #[arg(long, value_name = "FILE", value_parser = arguments::path(), help_heading = HEADING,
          requires = "etcd_user")]
    etcd_password_file: Option<PathBuf>,
}

/// The users and roles that an import brings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Users {
    /// Fail if a name or a permission cannot be expressed
    #[default]
    All,
    /// Leave those out, and name them
    Partial,
    /// Bring none
    None,
}

impl Args {
    /// Returns the addresses of etcd. No error quotes one, which might hold a password.
    pub(super) fn addresses(&self) -> Result<Vec<String>, Failure> {
        let given = self.etcd.as_deref().unwrap_or_default().split(',');
        let given = Vec::from_iter(given.map(str::trim).filter(|text| !text.is_empty()));
        let is_valid = |text: &&str| {
            let bare = text
                .strip_prefix("https://")
                .or(text.strip_prefix("http://"));
            let bare = bare.unwrap_or(text).trim_end_matches('/');
            let port = bare.rsplit_once(':').map(|(_, port)| port.parse::<u16>());
            !bare.contains(['@', '/']) && matches!(port, Some(Ok(_)))
        };
        if given.is_empty() || !given.iter().all(is_valid) {
            let help = "write it as in http://old1:2379,http://old2:2379, and pass credentials with \
                        --etcd-user; docs/guide/etcd-move.md shows how to import a snapshot file";
            return Err(Failure::usage(
                NAME,
                "an address of etcd is not HOST:PORT",
                help,
            ));
        }
        let has_tls_files = self.etcd_ca_file.is_some() || self.etcd_cert_file.is_some();
        if has_tls_files && given.iter().any(|text| text.starts_with("http://")) {
            let why = "certificates for etcd need TLS, but an address has http://";
            return Err(Failure::usage(NAME, why, "write it with https://"));
        }
        Ok(given.into_iter().map(str::to_owned).collect())
    }

    pub(super) fn connector(&self) -> Result<Connector, Failure> {
        let mut builder = Connector::builder();
        if let Some((cert, key)) = self
            .etcd_cert_file
            .as_ref()
            .zip(self.etcd_key_file.as_ref())
        {
            builder = builder.certificate_files(cert, key);
        }
        builder = match &self.etcd_ca_file {
            Some(path) => builder.ca_file(path),
            None if self.etcd_cert_file.is_some() => builder.system_roots(),
            None => builder,
        };
        let help = "check --etcd-ca-file, --etcd-cert-file and --etcd-key-file";
        let built = builder.build();
        built.map_err(|why| Failure::usage(NAME, why.to_string(), help))
    }

    pub(super) fn login(&self) -> Result<Option<(String, String)>, Failure> {
        let given = self
            .etcd_user
            .as_ref()
            .zip(self.etcd_password_file.as_ref());
        let login = given.map(|(user, path)| Ok((user.clone(), password::read(NAME, path)?)));
        login.transpose()
    }
}

//! A directory with a CA and the certificates that it issued, for `catena cert`, `init` and `dev`.
//!
//! ```text
//! ca.pem                      the trusted CAs: one, or several during a rotation
//! ca.key                      the key of the CA that signs
//! ca-old-N.pem, ca-old-N.key  former versions of those two files; a CA key is never deleted
//! node-1.pem, node-1.key      likewise master-ID, admin-NAME and user-NAME
//! node-1-old-N.pem            a replaced certificate, without its key, so that it can be revoked
//! ```

use std::fs::{DirBuilder, File, Permissions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

use catena_daemon::private_dir::FILE_MODE;
use catena_input::{limits, pem, text};
use catena_proto::access::Identity;
use catena_proto::ids::ClusterId;
use catena_security::issue::Issued;
use catena_security::{CertificateInfo, KeyPairFiles};

use crate::cli::atomic_file::AtomicFile;
use crate::cli::exit::Failure;

/// The hosts of a node's or master's certificate, unless others are given.
pub(crate) const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The directory on a host that holds its config files and certificates.
pub(crate) const CONFIG_DIR: &str = "/etc/catena";
/// The mode of a new certificate file, which holds no secret.
const PUBLIC_MODE: u32 = 0o644;
/// The text between the name of a replaced certificate and its number.
const OLD: &str = "-old-";

/// A certificate directory, locked against other commands that write it.
#[derive(Debug)]
pub(crate) struct CertDir {
    path: PathBuf,
    _lock: File,
}

impl CertDir {
    /// Opens a directory, and creates it with mode 0700 if it is missing.
    pub(crate) fn create(path: &Path) -> Result<Self, Failure> {
        let parents = path.parent().map_or(Ok(()), std::fs::create_dir_all);
        parents
            .and_then(|()| DirBuilder::new().recursive(true).mode(0o700).create(path))
            .map_err(|why| write_failed(path, &why))?;
        Self::open(path)
    }

    /// Opens an existing directory, and waits for its lock.
    pub(crate) fn open(path: &Path) -> Result<Self, Failure> {
        let failed = |why| {
            let help = "create a CA with `catena cert ca`, or pass its directory as --dir";
            Failure::local(format!("opening {}", path.display()), why, help)
        };
        let lock = File::open(path.join(".")).map_err(failed)?;
        // Some network file systems cannot lock a directory.
        let _ = lock.lock();
        Ok(Self {
            // Absolute paths can be pasted into config files.
            path: std::path::absolute(path).map_err(failed)?,
            _lock: lock,
        })
    }

    /// Returns the absolute path of the directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the files of the CA.
    pub(crate) fn ca(&self) -> KeyPairFiles {
        ca_files(&self.path)
    }

    /// Returns the files of an identity.
    pub(crate) fn files_of(&self, identity: &Identity) -> KeyPairFiles {
        identity_files(&self.path, identity)
    }

    /// Copies `ca.pem`, and `ca.key` if `with_key` is set, to unused names. Returns the copies.
    pub(crate) fn keep_old_ca(&self, with_key: bool) -> Result<Vec<PathBuf>, Failure> {
        let mut names = (1..u32::MAX).map(|n| pair(&self.path, &format!("ca-old-{n}")));
        let ca = self.ca();
        let old = names.find(|old| existing(old).is_none());
        let old = old.ok_or_else(|| write_failed(&ca.key, &io::ErrorKind::AlreadyExists.into()))?;
        let key = with_key.then_some((ca.key, old.key));
        let mut kept = Vec::new();
        for (from, to) in key.into_iter().chain([(ca.cert, old.cert)]) {
            let bytes = match text::read_bytes(&from, limits::CONFIG) {
                Err(why) if why.kind() == io::ErrorKind::NotFound => continue,
                read => read.map_err(|why| read_failed(&from, &why))?,
            };
            write_private(&to, &bytes)?;
            kept.push(to);
        }
        Ok(kept)
    }

    /// Copies the certificate of `identity` to an unused name, and returns the copy.
    pub(crate) fn keep_old_certificate(&self, identity: &Identity) -> Result<PathBuf, Failure> {
        let (from, stem) = (self.files_of(identity).cert, stem_of(identity));
        let mut names = (1..u32::MAX).map(|n| pair(&self.path, &format!("{stem}{OLD}{n}")));
        let old = names.find(|old| existing(old).is_none());
        let old = old.ok_or_else(|| write_failed(&from, &io::ErrorKind::AlreadyExists.into()))?;
        let text =
            text::read_file(&from, limits::CONFIG).map_err(|why| read_failed(&from, &why))?;
        // The file may also hold the key.
        write_public(&old.cert, certificate_blocks(&text).concat().as_bytes())?;
        Ok(old.cert)
    }

    /// Writes a new CA, which is trusted together with the PEM blocks `others`. The key comes last,
    /// so that after an interruption the old key still has its certificate in the bundle.
    pub(crate) fn write_ca(&self, ca: &Issued, others: &[String]) -> Result<(), Failure> {
        let files = self.ca();
        let bundle = ca.cert_pem.clone() + &others.concat();
        write_public(&files.cert, bundle.as_bytes())?;
        write_private(&files.key, ca.key_pem.as_bytes())
    }

    /// Returns the certificates in `ca.pem`, each with its PEM block.
    pub(crate) fn bundle(&self) -> Result<Vec<(CertificateInfo, String)>, Failure> {
        let path = self.ca().cert;
        let infos = read_certificates(&path)?;
        let text =
            text::read_file(&path, limits::CONFIG).map_err(|why| read_failed(&path, &why))?;
        let blocks = certificate_blocks(&text);
        if blocks.len() != infos.len() {
            let why = text::invalid("each BEGIN and END marker needs a line of its own");
            return Err(read_failed(&path, &why));
        }
        Ok(infos.into_iter().zip(blocks).collect())
    }
}

/// Returns a host as a certificate names it: an IP address without brackets, or a name in lower
/// case. The syntax of a name is not checked.
pub(crate) fn normalize_host(word: &str) -> Result<String, String> {
    let bare = word
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    match bare
        .unwrap_or(word)
        .parse::<IpAddr>()
        .map(|ip| ip.to_canonical())
    {
        Ok(ip) if ip.is_unspecified() => Err(format!(
            "clients cannot connect to {ip}: give the address that the process advertises"
        )),
        Ok(ip) => Ok(ip.to_string()),
        Err(_) => Ok(word.strip_suffix('.').unwrap_or(word).to_ascii_lowercase()),
    }
}

/// Returns the PEM blocks of the certificates in `text`.
fn certificate_blocks(text: &str) -> Vec<String> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    let (mut blocks, mut open) = (Vec::new(), None::<String>);
    for line in pem::normalize(text).lines().filter(|line| !line.is_empty()) {
        if line == BEGIN {
            open = Some(String::new());
        }
        if let Some(block) = &mut open {
            block.extend([line, "\n"]);
        }
        blocks.extend(open.take_if(|_| line == END));
    }
    blocks
}

/// Returns true for a file from [`CertDir::keep_old_certificate`]. A holder whose own name ends in
/// that way has a key file.
pub(crate) fn is_old_certificate(path: &Path) -> bool {
    let stem = path.file_stem().and_then(|stem| stem.to_str());
    let number = stem.and_then(|stem| stem.rsplit_once(OLD)?.1.parse::<u32>().ok());
    number.is_some() && !path.with_extension("key").exists()
}

/// Returns the files of the CA in `dir`.
pub(crate) fn ca_files(dir: &Path) -> KeyPairFiles {
    pair(dir, "ca")
}

/// Returns the files of an identity in `dir`.
pub(crate) fn identity_files(dir: &Path, identity: &Identity) -> KeyPairFiles {
    pair(dir, &stem_of(identity))
}

/// Returns the config keys that name the certificate files of a process, as they are on its host.
pub(crate) fn tls_file_keys(identity: &Identity) -> [(&'static str, String); 3] {
    let dir = Path::new(CONFIG_DIR);
    let own = identity_files(dir, identity);
    let keys = [
        ("tls_ca", ca_files(dir).cert),
        ("tls_cert", own.cert),
        ("tls_key", own.key),
    ];
    keys.map(|(key, path)| (key, path.display().to_string()))
}

fn stem_of(identity: &Identity) -> String {
    identity.to_string().replace('/', "-")
}

fn pair(dir: &Path, stem: &str) -> KeyPairFiles {
    KeyPairFiles {
        cert: dir.join(format!("{stem}.pem")),
        key: dir.join(format!("{stem}.key")),
    }
}

/// Returns one of the two files if it exists.
pub(crate) fn existing(files: &KeyPairFiles) -> Option<&PathBuf> {
    let mut paths = [&files.cert, &files.key].into_iter();
    paths.find(|path| path.symlink_metadata().is_ok())
}

/// Reads the certificates of a PEM file, of which there is at least one.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateInfo>, Failure> {
    catena_security::read_certificates(path).map_err(|why| {
        let help = "use a PEM file with a certificate, as `catena cert` writes it";
        Failure::local("reading a certificate", why, help)
    })
}

/// Returns the first certificate of a file, if the file is usable.
pub(crate) fn first_certificate(path: &Path) -> Option<CertificateInfo> {
    read_certificates(path).ok()?.into_iter().next()
}

/// Returns the cluster that a certificate names, as a CA or as an identity.
pub(crate) fn cluster_of(info: &CertificateInfo) -> Option<ClusterId> {
    let mut paths = info
        .uris
        .iter()
        .filter_map(|uri| uri.strip_prefix("catena://"));
    paths.find_map(|path| path.split('/').next()?.parse().ok())
}

/// Writes a certificate and its key. Both are complete on disk before either replaces its file.
pub(crate) fn write_pair(files: &KeyPairFiles, issued: &Issued) -> Result<(), Failure> {
    let key = stage(&files.key, issued.key_pem.as_bytes(), true)?;
    let cert = stage(&files.cert, issued.cert_pem.as_bytes(), false)?;
    commit(&files.key, key)?;
    commit(&files.cert, cert)
}

/// Writes a file atomically, with mode 0600.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    commit(path, stage(path, bytes, true)?)
}

/// Writes a file without secrets atomically.
pub(crate) fn write_public(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    commit(path, stage(path, bytes, false)?)
}

fn stage(path: &Path, bytes: &[u8], is_secret: bool) -> Result<(AtomicFile, File), Failure> {
    let write = || {
        let replaced = path.metadata().ok();
        let (new, mut file) = if is_secret {
            AtomicFile::begin_private(path)?
        } else {
            AtomicFile::begin(path)?
        };
        match replaced {
            // A daemon can still read a file that root has renewed. Only root may give files away.
            Some(old) => drop(fchown(&file, Some(old.uid()), Some(old.gid()))),
            None => {
                let mode = if is_secret { FILE_MODE } else { PUBLIC_MODE };
                file.set_permissions(Permissions::from_mode(mode))?;
            }
        }
        file.write_all(bytes)?;
        file.sync_all()?;
        Ok((new, file))
    };
    write().map_err(|why| write_failed(path, &why))
}

fn commit(path: &Path, (new, file): (AtomicFile, File)) -> Result<(), Failure> {
    new.commit(&file).map_err(|why| write_failed(path, &why))
}

fn read_failed(path: &Path, why: &io::Error) -> Failure {
    let help = "check the file and its permissions";
    Failure::local(format!("reading {}", path.display()), why, help)
}

/// Returns the failure for a file or directory that cannot be written.
pub(crate) fn write_failed(path: &Path, why: &io::Error) -> Failure {
    let help = "check that the directory is writable and has free space";
    Failure::local(format!("writing {}", path.display()), why, help)
}

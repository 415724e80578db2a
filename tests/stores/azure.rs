//! The store contract on Azurite, Microsoft's Azure Storage emulator. `.ci/run tools` installs it.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use catena_testkit::{WAIT_TIMEOUT, require};
use object_store::ClientOptions;
use object_store::azure::{AzureAccessKey, AzureAuthorizer, AzureCredential};
use object_store::client::{HttpConnector, HttpRequest, HttpRequestBody, ReqwestConnector};
use tempfile::TempDir;

use super::contract::{self, Location};

const CONTAINER: &str = "snapshots";
const ACCOUNT: &str = "catena";
/// The account key, in Base64 as Azure requires.
const KEY: &str = "b25seSBmb3IgdGhpcyB0ZXN0";
/// A Node.js script that runs its first argument and exits when stdin closes, so that the emulator
/// also exits if the test is killed.
const RUN_UNTIL_STDIN_CLOSES: &str =
    "process.stdin.on('close', () => process.exit()).resume(); require(process.argv[1])";

/// A running emulator with one empty container. Stopped on drop.
struct Azurite {
    process: Child,
    /// `http://127.0.0.1:PORT`.
    url: String,
    _dir: TempDir,
}

impl Azurite {
    /// Returns the path at which `.ci/run tools` installs the emulator.
    fn program() -> PathBuf {
        let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent();
        let tools = target.expect("the target directory").join("ci-tools");
        tools.join("azurite/node_modules/azurite/dist/src/blob/main.js")
    }

    async fn start(program: &Path) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut process = Command::new("node")
            .args(["-e", RUN_UNTIL_STDIN_CLOSES])
            .arg(program)
            .args(["--blobHost", "127.0.0.1", "--blobPort", "0"])
            .args(["--silent", "--disableTelemetry", "--skipApiVersionCheck"])
            .arg("--location")
            .arg(dir.path())
            .env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("node starts");
        let stdout = BufReader::new(process.stdout.take().expect("stdout is piped"));
        let (listens, listening) = std::sync::mpsc::channel();
        // Drain stdout, so that the emulator never blocks on a write.
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if let Some((_, url)) = line.split_once("successfully listens on ") {
                    let _ = listens.send(url.trim().to_owned());
                }
            }
        });
        let mut azurite = Self {
            process,
            url: String::new(),
            _dir: dir,
        };
        azurite.url = listening
            .recv_timeout(WAIT_TIMEOUT)
            .expect("the emulator starts listening (see stderr)");
        azurite.make_container().await;
        azurite
    }

    /// Creates the container with a raw request: `object_store` cannot create one, but can sign it.
    async fn make_container(&self) {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = "PUT".parse().expect("a method");
        let uri = format!("{}/{ACCOUNT}/{CONTAINER}?restype=container", self.url);
        *request.uri_mut() = uri.parse().expect("a URI");
        let key = AzureCredential::AccessKey(AzureAccessKey::try_new(KEY).expect("a key"));
        let signed = AzureAuthorizer::new(&key, ACCOUNT).try_authorize(&mut request);
        signed.expect("signed");
        // Another test of this process may have installed it.
        #[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let options = ClientOptions::new().with_allow_http(true);
        let client = ReqwestConnector::default().connect(&options);
        let made = client.expect("a client").execute(request).await;
        let made = made.expect("a response");
        assert!(made.status().is_success(), "{made:?}");
    }

    fn location(&self) -> Location {
        let variables = [
            ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT.to_owned()),
            ("AZURE_STORAGE_ACCOUNT_KEY", KEY.to_owned()),
            ("AZURE_STORAGE_ENDPOINT", format!("{}/{ACCOUNT}", self.url)),
            ("AZURE_ALLOW_HTTP", "true".to_owned()),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value));
        Location {
            address: format!("az://{CONTAINER}/catena"),
            variables: variables.into(),
        }
    }
}

impl Drop for Azurite {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn azure_meets_the_contract() {
    let program = Azurite::program();
    if !program.exists() {
        return require::skip(
            "azurite",
            "`.ci/run tools` installs Azure's emulator, with npm",
        );
    }
    let azurite = Azurite::start(&program).await;
    contract::check_all(&azurite.location()).await;
}

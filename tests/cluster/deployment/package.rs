//! The Debian package, built from the binary under test and unpacked into a temporary directory.

use std::path::Path;
use std::process::Command;

use catena_testkit::require;

use crate::harness::{self, Cluster, Finished, finish};

const BUILD_DEB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/build-deb");

#[track_caller]
fn succeed(command: &mut Command) -> Finished {
    finish(command, b"").ended(0)
}

#[test]
#[ignore = "slow"]
fn the_debian_package_has_valid_units_and_runs_outside_the_checkout() {
    for tool in ["dpkg-shlibdeps", "systemd-analyze", "man"] {
        if let Err(why) = Command::new(tool).arg("--version").output() {
            return require::skip("deb", &format!("{tool}: {why}"));
        }
    }
    let scratch = tempfile::tempdir().expect("a directory");
    let root = scratch.path().join("root");
    let mut build = Command::new(BUILD_DEB);
    build.args(["--binary", env!("CARGO_BIN_EXE_catena"), "--out", "."]);
    build.env("DPKG_DEB_COMPRESSOR_TYPE", "none");
    let package = succeed(build.env("CARGO", env!("CARGO")).current_dir(&scratch)).text();
    let dpkg = |action: &str, argument: &Path| {
        let mut dpkg = Command::new("dpkg-deb");
        succeed(dpkg.args([action, package.trim()]).arg(argument)).text()
    };
    assert!(dpkg("--field", Path::new("Depends")).contains("libc6 (>= "));
    dpkg("--extract", &root);

    for (file, text) in [
        ("bash-completion/completions/catena", "complete -F _catena"),
        ("zsh/vendor-completions/_catena", "#compdef catena"),
        (
            "fish/vendor_completions.d/catena.fish",
            "complete -c catena",
        ),
        ("doc/catena/copyright", "Apache-2.0"),
        ("doc/catena/crates.txt", "\ntokio v"),
    ] {
        let found = std::fs::read_to_string(root.join("usr/share").join(file));
        assert!(found.expect(file).contains(text), "{file}");
    }
    let mut man = Command::new("man");
    man.env("MANPATH", root.join("usr/share/man"));
    let page = succeed(man.args(["--where", "catena-serve-node"])).text();
    let page = succeed(Command::new("zcat").arg(page.trim())).text();
    assert!(page.contains("CATENA_NODE_ID") && page.contains("Exit status:"));

    // needrestart evaluates the file as Perl, which the package's build needs too.
    let exempt = r#"defined(do shift) or die; my $rules = $nrconf{override_rc};
        for my $unit (@ARGV) { print "$unit\n" if grep { $unit =~ $_ && !$rules->{$_} } keys %$rules }"#;
    let mut perl = Command::new("perl");
    perl.args(["-e", exempt]);
    perl.arg(root.join("etc/needrestart/conf.d/catena.conf"));
    let units = [
        "catena-master.service",
        "catena-node.service",
        "ssh.service",
    ];
    assert!(
        succeed(perl.args(units))
            .text()
            .lines()
            .eq(units[..2].iter().copied())
    );

    for role in ["master", "node"] {
        let start = format!("serve {role} --config /etc/catena/{role}.toml");
        check_unit(&root, role, &start, "notify");
        check_example(&root, role);
    }
    let follow = "standby follow ${STANDBY_STORE} $STANDBY_OPTIONS";
    check_unit(&root, "standby", follow, "exec");

    let mut installed = Command::new(root.join("usr/bin/catena"));
    installed.env_clear().current_dir(&scratch);
    let cluster = Cluster::start_with_program(installed, &["--nodes", "1"]);
    assert!(Path::new(&cluster.node(1).cmd[0]).ends_with("root/usr/bin/catena"));
    cluster.json(&["put", "k", "v"]);
}

#[test]
fn the_package_refuses_an_upgrade_after_which_a_daemon_would_not_start() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/packaging/debian/preinst");
    let example = include_str!("../../../packaging/examples/node.toml");
    for (config, variables, status) in [
        ("", "", 0),
        (example, "", 0),
        ("listen = '[::1]:1'\nhttp = 'localhost:2'", "", 0),
        ("listen = \"0.0.0.0:1\"\n# auth = \"enforce\"", "", 1),
        ("listen = '127.0.0.1:1'\r\nresp_listen='db1:2'\r\n", "", 1),
        ("\u{feff}auth = 'Off'\nhttp = '[::]:2'", "", 0),
        (example, "CATENA_ETCD_LISTEN=10.0.0.1:2379", 1),
        ("listen = '[::]:1'", "CATENA_AUTH=audit", 0),
    ] {
        let root = tempfile::tempdir().expect("a directory");
        let dir = root.path().join("etc/catena");
        std::fs::create_dir_all(&dir).expect("created");
        harness::write(&dir, "node.toml", config);
        harness::write(&dir, "node.env", variables);
        let mut preinst = Command::new("sh");
        preinst.args([script, "upgrade", "0.6.0"]);
        let ended = finish(preinst.env("DPKG_ROOT", root.path()), b"");
        assert_eq!(ended.status, status, "{config} {variables}: {ended:?}");
        assert_eq!(ended.stderr.contains("auth = \"off\""), status == 1);
    }
}

fn check_unit(root: &Path, role: &str, arguments: &str, kind: &str) {
    let name = format!("catena-{role}.service");
    let unit = std::fs::read_to_string(root.join("usr/lib/systemd/system").join(&name));
    let unit = unit.expect(&name);
    let start = format!("=/usr/bin/catena {arguments}\n");
    assert!(unit.contains(&start) && unit.contains(&format!("\nType={kind}\n")));

    // `verify` checks that the programs and the man page exist.
    let moved = unit.replace("=/usr/bin/", &format!("={}/usr/bin/", root.display()));
    let moved = harness::write(root, &name, &moved);
    let mut verify = Command::new("systemd-analyze");
    verify.env("MANPATH", root.join("usr/share/man"));
    let warnings = succeed(verify.args(["verify", &moved])).stderr;
    assert!(!warnings.contains(&name), "{warnings}");
    // The exposure runs from 0 to 100, and is 90 or more without a sandbox.
    let score = ["security", "--offline=true", "--threshold=20", &moved];
    succeed(Command::new("systemd-analyze").args(score));
}

/// Starts a daemon with an example config, on an address that the test holds. It must get as far
/// as listening.
fn check_example(root: &Path, role: &str) {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("an address").to_string();
    let config = root.join(format!("usr/share/doc/catena/examples/{role}.toml"));
    let mut daemon = harness::catena();
    daemon.args(["serve", role, "--listen", &address, "--config"]);
    daemon.arg(config).arg("--dir").arg(root.join(role));
    let error = finish(&mut daemon, b"").ended(2).stderr;
    assert!(error.contains(&format!("listen on {address}")), "{error}");
}

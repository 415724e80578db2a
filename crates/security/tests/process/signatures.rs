//! Signatures on config snapshots.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use catena_proto::access::{AccessTable, Digest};
use catena_proto::config::ClusterConfig;
use catena_proto::snapshot;
use catena_security::issue::{Authority, Validity};
use catena_security::{AuthMode, TlsMode};
use x509_parser::parse_x509_certificate;
use x509_parser::pem::parse_x509_pem;

use crate::{CLUSTER, Ca};

#[test]
fn a_node_accepts_only_the_intact_signature_of_a_valid_master() {
    let ca = Ca::new();
    let process = |ca: &Ca, me| ca.process(me, TlsMode::Require, AuthMode::Off);
    let (master, node) = (process(&ca, "master/1"), process(&ca, "node/1"));
    let config = ClusterConfig::empty(CLUSTER);
    let unsigned = snapshot::encode(&config);
    let signed = master.sign_snapshot(unsigned.clone()).expect("signed");
    assert_eq!(node.verify_snapshot(&signed), Ok(()));
    // The decoder of release 0.2 is this one, and skips the signature.
    assert_eq!(snapshot::decode(&signed, Some(CLUSTER)), Ok(config));
    assert!(master.is_snapshot_signature_current(&signed));
    assert!(!process(&ca, "master/1").is_snapshot_signature_current(&signed));

    let (signature, contents) = snapshot::split_signature(&signed);
    let signature = signature.expect("a signature");
    let sign_by = |ca: &Ca, me| {
        process(ca, me)
            .sign_snapshot(unsigned.clone())
            .expect("signed")
    };
    for (forged, why) in [
        (unsigned.clone(), "not signed"),
        (sign_by(&ca, "node/2"), "not by a master"),
        (
            sign_by(&Ca::new(), "master/1"),
            "not issued by a trusted CA",
        ),
        (
            snapshot::with_signature(&signature, &[&contents[..], b"\x78\x01"].concat()),
            "does not match",
        ),
    ] {
        let refused = node.verify_snapshot(&forged).expect_err(why);
        assert!(refused.contains(why), "{refused}");
    }
    for length in 0..signed.len() {
        assert!(node.verify_snapshot(&signed.slice(..length)).is_err());
    }

    let (_, signer) = parse_x509_certificate(&signature.certificates[0]).expect("a certificate");
    let mut table = AccessTable::default();
    table
        .revoked_keys
        .insert(Digest::of(signer.public_key().raw));
    node.set_table(Arc::new(table));
    assert!(
        node.verify_snapshot(&signed)
            .is_err_and(|why| why.contains("revoked"))
    );
}

#[test]
fn an_expired_certificate_that_the_path_does_not_need_invalidates_no_signature() {
    let ca = Ca::new();
    let process = |me| ca.process(me, TlsMode::Require, AuthMode::Off);
    let unsigned = snapshot::encode(&ClusterConfig::empty(CLUSTER));
    let signed = process("master/1").sign_snapshot(unsigned).expect("signed");
    let (signature, contents) = snapshot::split_signature(&signed);
    let mut signature = signature.expect("a signature");
    let long_ago = Validity {
        from: UNIX_EPOCH,
        until: UNIX_EPOCH + Duration::from_secs(86_400),
    };
    let (_, former_ca) = Authority::create(CLUSTER, long_ago).expect("a CA");
    let (_, pem) = parse_x509_pem(former_ca.cert_pem.as_bytes()).expect("PEM");
    signature.certificates.push(pem.contents.into());
    let signed = snapshot::with_signature(&signature, &contents);
    assert_eq!(process("node/1").verify_snapshot(&signed), Ok(()));
}

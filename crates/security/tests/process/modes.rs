//! The decisions of each step of a migration, and of a process without a current table.

use std::sync::Arc;

use catena_proto::access::{AccessChange, AccessTable, Action, Digest, Rule, User};
use catena_proto::errors::Reason;
use catena_security::{AuthMode, Caller, Holder, Presented, Security, TlsMode};
use tonic::codegen::http::HeaderMap;

use crate::{Ca, identity};

fn holder(name: &str) -> Holder {
    Holder {
        identity: identity(name),
        key: Digest::of(name.as_bytes()),
    }
}

fn refusal(security: &Security, presented: &Presented, rule: Rule) -> Option<Reason> {
    let admitted = security.admit(presented, rule, &HeaderMap::new());
    admitted.err().map(|refusal| refusal.reason)
}

fn change(security: &Security, change: &AccessChange) {
    let table = security.table().unwrap_or_default().changed(change, 1);
    assert!(security.set_table(Arc::new(table.expect("valid").expect("a change"))));
}

#[test]
fn each_step_of_a_migration_refuses_only_what_it_must() {
    use AuthMode::{Audit, Enforce, Off};
    const RULES: [Rule; 5] = [
        Rule::Data,
        Rule::Admin,
        Rule::Node,
        Rule::NodeOverTls,
        Rule::AccessAdmin,
    ];
    let ca = Ca::new();
    // The admitted rules of a plaintext caller, and of a TLS caller without credentials.
    for (tls, auth, plaintext, anonymous) in [
        (TlsMode::Off, Off, &RULES[..3], None),
        (TlsMode::Accept, Off, &RULES[..3], Some(&RULES[..2])),
        (TlsMode::Dial, Off, &RULES[..3], Some(&RULES[..2])),
        (TlsMode::Dial, Audit, &RULES[..3], Some(&RULES[..2])),
        (TlsMode::Require, Off, &[], Some(&RULES[..2])),
        (TlsMode::Require, Audit, &[], Some(&RULES[..2])),
        (TlsMode::Require, Enforce, &[], Some(&[])),
    ] {
        let security = ca.process("node/1", tls, auth);
        let admitted = |presented| {
            let is_admitted = |rule: &Rule| refusal(&security, &presented, *rule).is_none();
            RULES.into_iter().filter(is_admitted).collect::<Vec<_>>()
        };
        assert_eq!(admitted(Presented::Plaintext), plaintext, "{tls} {auth}");
        if let Some(anonymous) = anonymous {
            assert_eq!(
                admitted(Presented::NoCertificate),
                anonymous,
                "{tls} {auth}"
            );
        }
        assert_eq!(
            security.dials_tls(),
            matches!(tls, TlsMode::Dial | TlsMode::Require)
        );
    }
}

#[test]
fn audit_mode_allows_what_enforcement_refuses() {
    let ca = Ca::new();
    for (auth, is_allowed) in [(AuthMode::Audit, true), (AuthMode::Enforce, false)] {
        let security = ca.process("node/1", TlsMode::Require, auth);
        change(
            &security,
            &AccessChange::AddUser("a".parse().expect("a name"), User::default()),
        );
        let user = Presented::Certificate(holder("user/a"));
        let caller = security
            .admit(&user, Rule::Data, &HeaderMap::new())
            .expect("a user");
        assert_eq!(caller.identity(), Some(&identity("user/a")));
        assert_eq!(caller.authorize(Action::Get(b"key")).is_ok(), is_allowed);
    }
}

#[test]
fn without_a_current_table_users_wait_and_admins_are_admitted() {
    let security = Ca::new().process("master/1", TlsMode::Require, AuthMode::Enforce);
    let [user, admin] = ["user/a", "admin/a"].map(|name| Presented::Certificate(holder(name)));
    let refusals = || [&user, &admin].map(|caller| refusal(&security, caller, Rule::Authenticated));
    assert_eq!(refusals(), [Some(Reason::NotReady), None]);
    change(
        &security,
        &AccessChange::AddUser("a".parse().expect("a name"), User::default()),
    );
    assert_eq!(refusals(), [None, None]);
    assert!(
        !security.set_table(Arc::new(AccessTable::default())),
        "an older table"
    );
    security.suspend_users(true);
    assert_eq!(refusals(), [Some(Reason::NotReady), None]);
}

/// Returns the security of node 1, and node 2 as a holder and as its admitted caller.
fn node_with_peer() -> (Security, Holder, Caller) {
    let security = Ca::new().process("node/1", TlsMode::Dial, AuthMode::Off);
    let peer = holder("node/2");
    let presented = Presented::Certificate(peer.clone());
    let caller = security
        .admit(&presented, Rule::Node, &HeaderMap::new())
        .expect("a node");
    (security, peer, caller)
}

/// A pipe would otherwise refuse a request and its retry, instead of ending.
#[test]
fn no_decision_changes_before_the_revision() {
    let (security, peer, caller) = node_with_peer();
    std::thread::scope(|scope| {
        let changer = scope.spawn(|| {
            for _ in 0..20_000 {
                change(&security, &AccessChange::RevokeKey(peer.key));
                change(&security, &AccessChange::UnrevokeKey(peer.key));
            }
        });
        while !changer.is_finished() {
            let revision = security.revision();
            let is_changed = caller.recheck().is_ok() != caller.recheck().is_ok();
            assert!(!is_changed || security.revision() != revision);
        }
    });
}

#[test]
fn a_peer_is_only_itself_and_only_until_its_key_is_revoked() {
    let (security, peer, caller) = node_with_peer();
    assert!(caller.check_is(&identity("node/2")).is_ok());
    assert!(caller.check_is(&identity("node/3")).is_err());

    let mut connection = security.watch_peer(peer.clone());
    assert!(connection.check().is_ok());
    change(&security, &AccessChange::RevokeKey(peer.key));
    assert!(connection.check().is_err() && caller.recheck().is_err());
}

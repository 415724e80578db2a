//! A pipe within a node's process has the checks of one on a socket.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use catena_proto::access::{AccessTable, Identity, User};
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::Route;
use catena_proto::errors::{Reason, Refusal};
use catena_proto::ids::{ClusterId, Epoch, ShardId};
use catena_security::{AuthMode, Presented, Security, TlsMode, present_own_certificate};
use catena_testkit::Certificates;
use catena_transport::{Delegate, PipeHandler, PipeRequests, open_local_pipe};
use tonic::codegen::http::HeaderMap;

struct Idle;

impl PipeHandler for Idle {
    fn poll_response(
        &mut self,
        _: &mut PipeRequests<'_>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Refusal>>> {
        Poll::Pending
    }
}

fn identity(text: &str) -> Identity {
    text.parse().expect("an identity")
}

/// Returns a node whose table has the user alice.
fn node(auth: AuthMode) -> (Security, Certificates) {
    let certificates = Certificates::new(ClusterId::new(1));
    let security = certificates.security_in(TlsMode::Require, auth, identity("node/1"));
    change_table(&security, |table| {
        let name = "alice".parse().expect("a name");
        table.users.insert(name, User::default());
    });
    (security, certificates)
}

fn change_table(security: &Security, change: impl FnOnce(&mut AccessTable)) {
    let mut table = Arc::unwrap_or_clone(security.table().unwrap_or_default());
    table.version.number += 1;
    change(&mut table);
    assert!(security.set_table(Arc::new(table)));
}

fn open(security: &Security, user: &str) -> Option<Box<dyn PipeHandler + Send>> {
    let (user, mut headers) = (identity(user), HeaderMap::new());
    Delegate::new(security, Some(&user)).name_caller(&mut headers);
    open_local_pipe(security, &headers, |caller| {
        assert_eq!(caller.data_identity(), Some(&user));
        Idle
    })
}

fn refusal(pipe: &mut dyn PipeHandler) -> Option<Refusal> {
    let mut context = Context::from_waker(Waker::noop());
    match pipe.poll_response(&mut |_| Poll::Pending, &mut context) {
        Poll::Ready(response) => response?.err(),
        Poll::Pending => None,
    }
}

#[test]
fn a_local_pipe_needs_a_known_user_and_ends_with_that_user() {
    let (security, _files) = node(AuthMode::Enforce);
    assert!(open(&security, "user/bob").is_none());
    let mut pipe = open(&security, "user/alice").expect("admitted");
    assert_eq!(refusal(&mut *pipe), None);
    change_table(&security, |table| table.users.clear());
    let refusal = refusal(&mut *pipe).expect("the pipe has ended");
    assert_eq!(refusal.reason, Reason::Unauthenticated);
    assert!(refusal.indefinite, "writes in flight may still commit");
}

#[test]
fn a_get_without_a_frame_notices_a_revocation() {
    let (security, _files) = node(AuthMode::Enforce);
    let mut pipe = open(&security, "user/alice").expect("admitted");
    let mut get = || {
        let (shard, epoch) = (ShardId::new(1), Epoch::new(1));
        let mut context = Context::from_waker(Waker::noop());
        let served = pipe.get_directly(Route { shard, epoch }, &[], &mut |_, _| {}, &mut context);
        served.err().map(|refusal| refusal.reason)
    };
    assert_eq!(get(), None);
    change_table(&security, |table| table.users.clear());
    assert_eq!(get(), Some(Reason::Unauthenticated));
}

#[test]
fn a_local_pipe_ends_with_the_certificate_of_its_node_in_every_mode() {
    for auth in [AuthMode::Off, AuthMode::Audit, AuthMode::Enforce] {
        let (security, _files) = node(auth);
        let mut pipe = open(&security, "user/alice").expect("admitted");
        let Presented::Certificate(own) = present_own_certificate(&security) else {
            panic!("the node has a certificate");
        };
        change_table(&security, |table| table.revoked_keys.extend([own.key]));
        assert!(refusal(&mut *pipe).is_some(), "{auth}");
        assert!(open(&security, "user/alice").is_none(), "{auth}");
    }
}

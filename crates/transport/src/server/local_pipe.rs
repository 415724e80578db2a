//! The server's end of a pipe whose client runs in the same process. The client proves nothing by
//! being here: it gets the checks of a connection that this process opens to its own port.

use std::task::{Context, Poll};

use bytes::Bytes;
use catena_proto::access::Rule;
use catena_proto::call::CallResponse;
use catena_proto::codec::Frame;
use catena_proto::conversion::frames::Route;
use catena_proto::errors::Refusal;
use catena_security::{Caller, PeerWatch, Presented, Security, present_own_certificate};
use tonic::codegen::http::HeaderMap;

use crate::server::pipe::{PipeHandler, PipeRequests};
use crate::server::revocation::Revocation;

struct Checked<H> {
    handler: H,
    revocation: Option<Revocation>,
    /// The check of this process's certificate, which applies in every authorization mode.
    certificate: Option<PeerWatch>,
}

/// Opens a pipe for the caller that `headers` name. Returns `None` if a connection would be
/// refused, which then reports the reason.
pub fn open_local_pipe<H: PipeHandler + Send + 'static>(
    security: &Security,
    headers: &HeaderMap,
    open: impl FnOnce(Caller) -> H,
) -> Option<Box<dyn PipeHandler + Send>> {
    // Read before the check, so that a change during the check is not missed.
    let revision = security.revision();
    let presented = present_own_certificate(security);
    let certificate = match &presented {
        Presented::Plaintext => None,
        Presented::Certificate(holder) => {
            let mut watch = security.watch_peer(holder.clone());
            watch.check().ok()?;
            Some(watch)
        }
        Presented::NoCertificate | Presented::Rejected(_) => return None,
    };
    let caller = security.admit(&presented, Rule::Data, headers).ok()?;
    Some(Box::new(Checked {
        revocation: Revocation::of_pipe(security, revision, &caller),
        handler: open(caller),
        certificate,
    }))
}

impl<H> Checked<H> {
    fn check(&mut self, context: &mut Context<'_>) -> Result<(), Refusal> {
        if let Some(revocation) = &mut self.revocation {
            revocation.check(context)?;
        }
        self.certificate.as_mut().map_or(Ok(()), PeerWatch::check)
    }
}

impl<H: PipeHandler> PipeHandler for Checked<H> {
    fn poll_response(
        &mut self,
        requests: &mut PipeRequests<'_>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame, Refusal>>> {
        match self.check(context) {
            Ok(()) => self.handler.poll_response(requests, context),
            Err(refusal) => Poll::Ready(Some(Err(refusal))),
        }
    }

    fn get_directly(
        &mut self,
        route: Route,
        keys: &[&Bytes],
        on_response: &mut dyn FnMut(usize, CallResponse),
        context: &mut Context<'_>,
    ) -> Result<(), Refusal> {
        self.check(context)?;
        self.handler.get_directly(route, keys, on_response, context)
    }
}

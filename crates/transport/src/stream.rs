//! A byte stream with or without TLS, which ends when a peer's certificate is revoked.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use catena_security::PeerWatch;
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::TlsStream;

/// The buffer between a socket and TLS. Without it, rustls reads 4 KiB per system call.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// Adds the read buffer to a socket that will carry TLS.
pub(crate) fn buffered<S: AsyncRead>(socket: S) -> BufReader<S> {
    BufReader::with_capacity(READ_BUFFER_BYTES, socket)
}

/// A byte stream on the socket `S`. TLS buffers what the socket cannot take at once, so **a writer
/// must flush** before it waits for anything else.
#[derive(Debug)]
pub struct Stream<S> {
    layer: Layer<S>,
    /// Set if the other end is a node or master. Their connections carry heartbeats, so a check on
    /// each read and write finds a revocation in time.
    peer: Option<PeerWatch>,
}

#[derive(Debug)]
enum Layer<S> {
    Plain(S),
    Tls(Box<TlsStream<BufReader<S>>>),
}

trait Io: AsyncRead + AsyncWrite + Unpin {}
impl<T: AsyncRead + AsyncWrite + Unpin> Io for T {}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream<S> {
    pub(crate) const fn plain(socket: S) -> Self {
        Self {
            layer: Layer::Plain(socket),
            peer: None,
        }
    }

    pub(crate) fn tls(stream: TlsStream<BufReader<S>>, peer: Option<PeerWatch>) -> Self {
        Self {
            layer: Layer::Tls(Box::new(stream)),
            peer,
        }
    }

    pub(crate) const fn is_tls(&self) -> bool {
        matches!(self.layer, Layer::Tls(_))
    }

    /// Returns the socket of a plaintext stream, whose two directions can be used without a lock.
    ///
    /// # Errors
    /// The stream itself, if it uses TLS.
    pub fn into_plain(self) -> Result<S, Self> {
        match self.layer {
            Layer::Plain(socket) => Ok(socket),
            Layer::Tls(_) => Err(self),
        }
    }

    pub(crate) fn socket(&self) -> &S {
        match &self.layer {
            Layer::Plain(socket) => socket,
            Layer::Tls(stream) => stream.get_ref().0.get_ref(),
        }
    }

    pub(crate) fn socket_mut(&mut self) -> &mut S {
        match &mut self.layer {
            Layer::Plain(socket) => socket,
            Layer::Tls(stream) => stream.get_mut().0.get_mut(),
        }
    }

    /// Returns the layer to read from and write to, unless the peer has been revoked.
    fn io(&mut self) -> io::Result<Pin<&mut dyn Io>> {
        if let Some(peer) = &mut self.peer {
            let revoked = |why| io::Error::new(io::ErrorKind::PermissionDenied, why);
            peer.check().map_err(revoked)?;
        }
        Ok(Pin::new(match &mut self.layer {
            Layer::Plain(socket) => socket as &mut dyn Io,
            Layer::Tls(stream) => &mut **stream,
        }))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut().io()?.poll_read(context, into) {
            // A killed process sends no `close_notify`. Every protocol here has its own framing,
            // so a truncation cannot pass for a complete message.
            Poll::Ready(Err(why)) if why.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            polled => polled,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().io()?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().io()?.poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io()?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().io()?.poll_shutdown(context)
    }
}

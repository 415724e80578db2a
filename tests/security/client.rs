//! gRPC and HTTP clients that are not the SDK, and so can present any credentials.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use catena_proto::errors::Reason;
use catena_proto::redirect;
use catena_proto::wire::kv_client::KvClient;
use catena_security::issue::Issued;
use catena_testkit::{WAIT_TIMEOUT, http};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status};

/// The preface of an HTTP/2 client, and its empty SETTINGS frame.
pub(crate) const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(crate) type Authenticated = InterceptedService<Channel, Credentials>;

/// The TLS settings and headers of a client. The default is plaintext.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    ca_pem: Option<String>,
    certificate: Option<Issued>,
    headers: Vec<(&'static str, String)>,
}

impl Credentials {
    pub(crate) fn trusting(ca_pem: String) -> Self {
        let ca_pem = Some(ca_pem);
        Self {
            ca_pem,
            ..Self::default()
        }
    }

    pub(crate) fn certificate(mut self, issued: Issued) -> Self {
        self.certificate = Some(issued);
        self
    }

    pub(crate) fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    fn tls(&self, alpn: &[u8]) -> Option<Arc<ClientConfig>> {
        let chain = |pem: &str| -> Vec<_> {
            CertificateDer::pem_slice_iter(pem.as_bytes())
                .flatten()
                .collect()
        };
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(chain(self.ca_pem.as_ref()?));
        #[expect(deprecated, reason = "`aws-lc` takes minutes to compile")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("versions").with_root_certificates(roots);
        let mut config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some(issued) => {
                let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).expect("a key");
                let config = builder.with_client_auth_cert(chain(&issued.cert_pem), key);
                config.expect("a matching key")
            }
        };
        config.alpn_protocols = vec![alpn.to_vec()];
        Some(Arc::new(config))
    }

    /// Returns a lazy gRPC channel that adds the headers to every call.
    pub(crate) fn channel(&self, addr: &str) -> Authenticated {
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("an address");
        let channel = match self.tls(b"h2") {
            None => endpoint.connect_lazy(),
            Some(config) => endpoint.connect_with_connector_lazy(Dial(config, addr.to_owned())),
        };
        InterceptedService::new(channel, self.clone())
    }

    pub(crate) fn kv(&self, addr: &str) -> KvClient<Authenticated> {
        KvClient::new(self.channel(addr))
    }

    /// Opens a blocking TLS stream, whose handshake happens on first use.
    pub(crate) fn stream(
        &self,
        addr: &str,
        alpn: &[u8],
    ) -> io::Result<StreamOwned<ClientConnection, std::net::TcpStream>> {
        let session = ClientConnection::new(self.tls(alpn).expect("TLS"), server_name(addr));
        Ok(StreamOwned::new(session.expect("a session"), socket(addr)?))
    }

    /// Returns the status and body of an HTTP request. The status is 0 if there is no response.
    pub(crate) fn http(&self, method: &str, addr: &str, path: &str) -> (u16, String) {
        let headers = self
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"));
        let headers: String = headers.collect();
        let request = format!("{method} {path}");
        let response = match self.ca_pem {
            None => http::send(addr, &request, &headers, ""),
            Some(_) => (self.stream(addr, b"http/1.1"))
                .map(|stream| http::exchange(stream, addr, &request, &headers, ""))
                .unwrap_or_default(),
        };
        (response.status, response.body)
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        for (name, value) in &self.headers {
            request
                .metadata_mut()
                .insert(*name, value.parse().expect("ASCII"));
        }
        Ok(request)
    }
}

/// Returns Catena's reason for a failed call, or `None` if it succeeded or has no such reason.
pub(crate) fn reason<T>(result: &Result<T, Status>) -> Option<Reason> {
    Reason::from_name(&redirect::reason_of(result.as_ref().err()?)?)
}

pub(crate) fn socket(addr: &str) -> io::Result<std::net::TcpStream> {
    let socket = std::net::TcpStream::connect(addr)?;
    // Otherwise a request after a TLS handshake waits 40 ms for a delayed ACK.
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
    socket.set_write_timeout(Some(WAIT_TIMEOUT))?;
    Ok(socket)
}

fn server_name(addr: &str) -> ServerName<'static> {
    let (host, _) = addr.rsplit_once(':').expect("a port");
    host.to_owned().try_into().expect("a host")
}

struct Dial(Arc<ClientConfig>, String);

impl Service<Uri> for Dial {
    type Response = TokioIo<tokio_rustls::client::TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let (connector, addr) = (TlsConnector::from(Arc::clone(&self.0)), self.1.clone());
        Box::pin(async move {
            let socket = TcpStream::connect(&addr).await?;
            socket.set_nodelay(true)?;
            connector
                .connect(server_name(&addr), socket)
                .await
                .map(TokioIo::new)
        })
    }
}

//! A connection to Redis in RESP2. It holds one reply at a time, whatever the server sends.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use catena_resp::Socket;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::address::Address;

/// Maximum length of a status, an error or a header.
const LINE_BYTES_MAX: u64 = 4096;
/// The part of a string that must arrive within one timeout.
const READ_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Status(String),
    Error(String),
    Integer(i64),
    Null,
    /// A string, cut to the length that the reader asked for.
    Bulk(Vec<u8>),
    /// The length of an array, whose items are the next replies.
    Array(usize),
}

pub(super) struct Connection {
    socket: BufReader<Box<dyn Socket>>,
    /// The commands that the next read sends first.
    unsent: Vec<u8>,
    timeout: Duration,
}

/// Returns the error for a reply that Redis would not send.
pub(super) fn malformed() -> io::Error {
    let why = "the response is not in Redis's protocol";
    io::Error::new(ErrorKind::InvalidData, why)
}

async fn within<T>(timeout: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(ErrorKind::TimedOut, format!("no response in {timeout:?}"));
    tokio::time::timeout(timeout, work).await.map_err(late)?
}

impl Connection {
    pub(super) async fn open(
        address: &Address,
        tls: Option<Arc<ClientConfig>>,
        timeout: Duration,
    ) -> io::Result<Self> {
        let opening = async {
            let socket = TcpStream::connect((address.host.as_str(), address.port)).await?;
            socket.set_nodelay(true)?;
            let Some(tls) = tls else {
                return Ok(Self::over(Box::new(socket), timeout));
            };
            let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
            let socket = TlsConnector::from(tls).connect(name, socket).await?;
            Ok(Self::over(Box::new(socket), timeout))
        };
        within(timeout, Box::pin(opening)).await
    }

    fn over(socket: Box<dyn Socket>, timeout: Duration) -> Self {
        Self {
            socket: BufReader::with_capacity(READ_BYTES, socket),
            unsent: Vec::new(),
            timeout,
        }
    }

    /// Adds a command to the pipeline.
    pub(super) fn send(&mut self, words: &[&[u8]]) {
        self.unsent.extend(format!("*{}\r\n", words.len()).bytes());
        for word in words {
            self.unsent.extend(format!("${}\r\n", word.len()).bytes());
            self.unsent.extend_from_slice(word);
            self.unsent.extend_from_slice(b"\r\n");
        }
    }

    /// Returns the next reply. Of a string, it keeps `bytes_max` and one byte to show an excess.
    pub(super) async fn read(&mut self, bytes_max: usize) -> io::Result<Reply> {
        for part in std::mem::take(&mut self.unsent).chunks(READ_BYTES) {
            within(self.timeout, self.socket.write_all(part)).await?;
            within(self.timeout, self.socket.flush()).await?;
        }
        let line = self.read_line().await?;
        let (kind, text) = line.split_at_checked(1).ok_or_else(malformed)?;
        let length = || text.parse::<usize>().map_err(|_| malformed());
        Ok(match (kind, text) {
            ("+", _) => Reply::Status(text.to_owned()),
            ("-", _) => Reply::Error(text.to_owned()),
            (":", _) => Reply::Integer(text.parse().map_err(|_| malformed())?),
            ("$" | "*", "-1") => Reply::Null,
            ("$", _) => Reply::Bulk(self.read_string(length()?, bytes_max + 1).await?),
            ("*", _) => Reply::Array(length()?),
            _ => return Err(malformed()),
        })
    }

    async fn read_line(&mut self) -> io::Result<String> {
        let (mut line, mut input) = (Vec::new(), (&mut self.socket).take(LINE_BYTES_MAX));
        if within(self.timeout, input.read_until(b'\n', &mut line)).await? == 0 {
            let why = "the server closed the connection";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
        }
        let line = line.strip_suffix(b"\r\n").ok_or_else(malformed)?;
        Ok(String::from_utf8_lossy(line).into_owned())
    }

    async fn read_string(&mut self, length: usize, kept_max: usize) -> io::Result<Vec<u8>> {
        let (mut kept, mut left) = (Vec::with_capacity(length.min(kept_max)), length);
        let mut buffer = vec![0; length.min(READ_BYTES)];
        while left > 0 {
            let part = &mut buffer[..left.min(READ_BYTES)];
            within(self.timeout, self.socket.read_exact(part)).await?;
            kept.extend_from_slice(&part[..part.len().min(kept_max - kept.len())]);
            left -= part.len();
        }
        if !self.read_line().await?.is_empty() {
            return Err(malformed());
        }
        Ok(kept)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receiving(input: &[u8]) -> Connection {
        let socket = Box::new(io::Cursor::new(input.to_vec()));
        Connection::over(socket, Duration::from_secs(60))
    }

    #[tokio::test]
    async fn a_long_string_is_cut_and_the_next_reply_is_intact() {
        let long = "x".repeat(3 * READ_BYTES + 1);
        let mut connection = receiving(format!("${}\r\n{long}\r\n:7\r\n", long.len()).as_bytes());
        assert_eq!(connection.read(2).await.unwrap(), Reply::Bulk("xxx".into()));
        assert_eq!(connection.read(2).await.unwrap(), Reply::Integer(7));
    }

    #[tokio::test]
    async fn input_of_another_protocol_is_an_error() {
        for input in [
            "",
            "\r\n",
            "é\r\n",
            "HTTP/1.1 400 Bad Request\r\n",
            "$18446744073709551615\r\nshort",
            "$1\r\nab\r\n",
            "*-2\r\n",
            &format!("+{}\r\n", "x".repeat(5000)),
        ] {
            let read = receiving(input.as_bytes()).read(10).await;
            assert!(read.is_err(), "{input}");
        }
    }
}

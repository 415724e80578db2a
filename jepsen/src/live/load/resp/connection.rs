//! A minimal RESP2 connection. It shares no code with the listener, and unlike a client library it
//! never reconnects or sends a command again.

#![allow(
    clippy::disallowed_methods,
    reason = "runtime: connects to a listener, with timeouts"
)]

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Timeout of a connection attempt, after which the client tries another node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout of one reply. It outlasts the listener's three seconds of retries, so that the client
/// receives the listener's own verdict on the outcome.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest line, string or array in a reply. The workloads' replies are shorter.
const LENGTH_MAX: u16 = 64_000;
/// Deepest nesting of arrays: an `MGET` inside an `EXEC`.
const DEPTH_MAX: usize = 2;

/// A command's name and arguments.
pub(in crate::live) type Command = Vec<Bytes>;

/// A reply of RESP2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::live) enum Reply {
    Status(String),
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    /// The null string or the null array.
    Null,
    Array(Vec<Reply>),
}

/// A connection to one listener. It must be dropped after any error.
#[derive(Debug)]
pub(in crate::live) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(in crate::live) async fn open(addr: SocketAddr) -> io::Result<Self> {
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await??;
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends commands in one write, without waiting for replies.
    pub(in crate::live) async fn send(&mut self, commands: &[&Command]) -> io::Result<()> {
        timeout(REPLY_TIMEOUT, self.0.write_all(&encode(commands))).await?
    }

    /// Sends a command without its last byte, and closes the connection.
    pub(super) async fn break_off(mut self, command: &Command) -> io::Result<()> {
        let mut bytes = encode(&[command]);
        bytes.pop();
        timeout(REPLY_TIMEOUT, self.0.write_all(&bytes)).await?
    }

    /// Receives the next reply. The error kind is `InvalidData` if the reply is malformed.
    pub(in crate::live) async fn receive(&mut self) -> io::Result<Reply> {
        timeout(REPLY_TIMEOUT, read(&mut self.0, 0)).await?
    }
}

fn encode(commands: &[&Command]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for command in commands {
        bytes.extend(format!("*{}\r\n", command.len()).bytes());
        for word in *command {
            bytes.extend(format!("${}\r\n", word.len()).bytes());
            bytes.extend_from_slice(word);
            bytes.extend_from_slice(b"\r\n");
        }
    }
    bytes
}

async fn read(input: &mut (impl AsyncBufRead + Unpin + Send), depth: usize) -> io::Result<Reply> {
    let mut line = Vec::new();
    let mut limited = (&mut *input).take(LENGTH_MAX.into());
    limited.read_until(b'\n', &mut line).await?;
    if !line.ends_with(b"\n") && line.len() < LENGTH_MAX.into() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let line = String::from_utf8_lossy(&line);
    let malformed = || {
        let why = format!("malformed reply {line:?}");
        io::Error::new(io::ErrorKind::InvalidData, why)
    };
    let parts = line.strip_suffix("\r\n");
    let parts = parts.and_then(|line| line.split_at_checked(1));
    let (kind, text) = parts.ok_or_else(malformed)?;
    let length = text
        .parse::<u16>()
        .ok()
        .filter(|length| *length <= LENGTH_MAX);
    Ok(match (kind, length.map(usize::from)) {
        ("+", _) => Reply::Status(text.to_owned()),
        ("-", _) => Reply::Error(text.to_owned()),
        (":", _) => Reply::Integer(text.parse().map_err(|_| malformed())?),
        ("$" | "*", _) if text == "-1" => Reply::Null,
        ("$", Some(length)) => {
            let mut value = vec![0; length + 2];
            input.read_exact(&mut value).await?;
            let value = value.strip_suffix(b"\r\n").ok_or_else(malformed)?;
            Reply::Bulk(Bytes::copy_from_slice(value))
        }
        ("*", Some(length)) if depth < DEPTH_MAX => {
            let mut items = Vec::new();
            for _ in 0..length {
                items.push(Box::pin(read(input, depth + 1)).await?);
            }
            Reply::Array(items)
        }
        _ => return Err(malformed()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn parse(text: &str) -> Result<Reply, io::ErrorKind> {
        read(&mut text.as_bytes(), 0)
            .await
            .map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn a_reply_that_breaks_off_is_neither_complete_nor_malformed() {
        let text = "*3\r\n:-7\r\n+OK\r\n*2\r\n$2\r\nab\r\n$-1\r\n";
        let inner = Reply::Array(vec![Reply::Bulk("ab".into()), Reply::Null]);
        let items = vec![Reply::Integer(-7), Reply::Status("OK".into()), inner];
        assert_eq!(parse(text).await, Ok(Reply::Array(items)));
        for end in 0..text.len() {
            assert_eq!(parse(&text[..end]).await, Err(io::ErrorKind::UnexpectedEof));
        }
        for bad in ["?\r\n", ":x\r\n", "+OK\n", "$1\r\nabc", "$99999\r\n"] {
            assert_eq!(parse(bad).await, Err(io::ErrorKind::InvalidData), "{bad}");
        }
    }
}

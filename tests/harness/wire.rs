//! A blocking RESP client that shows exactly what a server sends. It shares no code with the server.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

use catena_testkit::{WAIT_TIMEOUT, wait_until};

/// A reply in RESP2 or RESP3.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Value {
    Simple(String),
    Error(String),
    Integer(i64),
    Bulk(Vec<u8>),
    /// `$-1` in RESP2.
    NullBulk,
    /// `*-1` in RESP2.
    NullArray,
    /// `_` in RESP3.
    Null,
    Array(Vec<Value>),
    Set(Vec<Value>),
    Push(Vec<Value>),
    Map(Vec<(Value, Value)>),
    Boolean(bool),
    /// The text of a double.
    Double(String),
    BigNumber(String),
    /// A verbatim string with its format, such as `txt:hello`.
    Verbatim(Vec<u8>),
}

impl Value {
    pub(crate) fn ok() -> Self {
        Self::simple("OK")
    }

    pub(crate) fn simple(text: &str) -> Self {
        Self::Simple(text.to_owned())
    }

    pub(crate) fn bulk(bytes: impl AsRef<[u8]>) -> Self {
        Self::Bulk(bytes.as_ref().to_vec())
    }

    /// Returns an array of bulk strings.
    pub(crate) fn bulks(items: &[&str]) -> Self {
        Self::Array(items.iter().map(Self::bulk).collect())
    }

    /// Returns true for any of the three nulls.
    pub(crate) fn is_nil(&self) -> bool {
        matches!(self, Self::NullBulk | Self::NullArray | Self::Null)
    }

    /// Returns true for an error that starts with `prefix`.
    pub(crate) fn is_error(&self, prefix: &str) -> bool {
        matches!(self, Self::Error(text) if text.starts_with(prefix))
    }

    /// Asserts that this is an error that starts with `prefix`, and returns its text.
    #[track_caller]
    pub(crate) fn expect_error(&self, prefix: &str) -> String {
        assert!(self.is_error(prefix), "expected -{prefix}, got {self:?}");
        self.text()
    }

    /// Returns the text of a string or an error.
    #[track_caller]
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Simple(text) | Self::Error(text) | Self::Double(text) => text.clone(),
            Self::Bulk(bytes) | Self::Verbatim(bytes) => String::from_utf8_lossy(bytes).into(),
            other => panic!("expected a string, got {other:?}"),
        }
    }

    #[track_caller]
    pub(crate) fn integer(&self) -> i64 {
        match self {
            Self::Integer(number) => *number,
            other => panic!("expected an integer, got {other:?}"),
        }
    }

    /// Returns the items of an array or a set.
    #[track_caller]
    pub(crate) fn items(&self) -> &[Self] {
        match self {
            Self::Array(items) | Self::Set(items) | Self::Push(items) => items,
            other => panic!("expected an array, got {other:?}"),
        }
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Simple(text) => write!(f, "+{text}"),
            Self::Error(text) => write!(f, "-{text}"),
            Self::Integer(number) => write!(f, ":{number}"),
            Self::Bulk(bytes) => write!(f, "\"{}\"", bytes.escape_ascii()),
            Self::NullBulk => f.write_str("$-1"),
            Self::NullArray => f.write_str("*-1"),
            Self::Null => f.write_str("_"),
            Self::Array(items) => write!(f, "{items:?}"),
            Self::Set(items) => write!(f, "~{items:?}"),
            Self::Push(items) => write!(f, ">{items:?}"),
            Self::Map(pairs) => write!(f, "%{pairs:?}"),
            Self::Boolean(flag) => write!(f, "#{flag}"),
            Self::Double(text) => write!(f, ",{text}"),
            Self::BigNumber(text) => write!(f, "({text}"),
            Self::Verbatim(bytes) => write!(f, "=\"{}\"", bytes.escape_ascii()),
        }
    }
}

/// Returns a command as an array of bulk strings.
pub(crate) fn encode(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        bytes.extend(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend(word);
        bytes.extend(b"\r\n");
    }
    bytes
}

/// Opens a socket whose reads and writes time out, and waits if the port is not open yet.
#[track_caller]
pub(crate) fn socket(addr: SocketAddr) -> TcpStream {
    let mut socket = None;
    wait_until(&format!("{addr} accepts"), || {
        socket = TcpStream::connect(addr).ok();
        socket.is_some()
    });
    let socket = socket.expect("connected");
    let configured = (socket.set_nodelay(true))
        .and_then(|()| socket.set_read_timeout(Some(WAIT_TIMEOUT)))
        .and_then(|()| socket.set_write_timeout(Some(WAIT_TIMEOUT)));
    configured.expect("the socket is open");
    socket
}

/// One connection, in plaintext unless `S` is a TLS stream.
#[derive(Debug)]
pub(crate) struct Connection<S = TcpStream>(BufReader<S>);

impl Connection {
    #[track_caller]
    pub(crate) fn open(addr: SocketAddr) -> Self {
        Self::over(socket(addr))
    }

    /// Connects once the node serves reads, as after a restart. A killed process may keep its port
    /// for a moment, and then reset the connection.
    #[track_caller]
    pub(crate) fn open_when_serving(addr: SocketAddr) -> Self {
        let mut serving = None;
        wait_until(&format!("{addr} serves reads"), || {
            let mut connection = Self::open(addr);
            let sent = connection.stream().write_all(&encode(&["EXISTS", "key"]));
            let reply = sent.and_then(|()| connection.try_read());
            serving = matches!(reply, Ok(Value::Integer(_))).then_some(connection);
            serving.is_some()
        });
        serving.expect("connected")
    }
}

impl<S: Read + Write> Connection<S> {
    pub(crate) fn over(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// Returns the stream, for writes that may fail and for socket options.
    pub(crate) fn stream(&mut self) -> &mut S {
        self.0.get_mut()
    }

    /// Sends a command whose words are separated by spaces, and returns its reply.
    #[track_caller]
    pub(crate) fn run(&mut self, line: &str) -> Value {
        self.call(&Vec::from_iter(line.split(' ')))
    }

    /// Sends a command, and returns its reply.
    #[track_caller]
    pub(crate) fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Value {
        self.send(words);
        self.read()
    }

    /// Sends a command, and does not wait for its reply.
    #[track_caller]
    pub(crate) fn send(&mut self, words: &[impl AsRef<[u8]>]) {
        self.send_raw(&encode(words));
    }

    #[track_caller]
    pub(crate) fn send_raw(&mut self, bytes: &[u8]) {
        let stream = self.stream();
        let sent = stream.write_all(bytes).and_then(|()| stream.flush());
        sent.expect("the request is sent");
    }

    /// Returns the next reply.
    #[track_caller]
    pub(crate) fn read(&mut self) -> Value {
        self.try_read().expect("a reply")
    }

    /// Waits for the end of the connection. Returns false if data arrives first, or nothing in time.
    pub(crate) fn is_closed(&mut self) -> bool {
        match self.0.fill_buf() {
            Ok(bytes) => bytes.is_empty(),
            Err(why) => !matches!(why.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut),
        }
    }

    /// Returns the next reply, or the error if the connection ends or the reply is malformed.
    pub(crate) fn try_read(&mut self) -> io::Result<Value> {
        let mut line = Vec::new();
        if self.0.read_until(b'\n', &mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let malformed = || io::Error::other(format!("malformed reply: {}", line.escape_ascii()));
        let [kind, text @ .., b'\r', b'\n'] = &line[..] else {
            return Err(malformed());
        };
        let text = String::from_utf8_lossy(text).into_owned();
        let length = text.parse::<usize>().map_err(|_| malformed());
        Ok(match (kind, text.as_str()) {
            (b'+', _) => Value::Simple(text),
            (b'-', _) => Value::Error(text),
            (b':', _) => Value::Integer(text.parse().map_err(|_| malformed())?),
            (b'$', "-1") => Value::NullBulk,
            (b'*', "-1") => Value::NullArray,
            (b'_', "") => Value::Null,
            (b'#', "t" | "f") => Value::Boolean(text == "t"),
            (b',', _) => Value::Double(text),
            (b'(', _) => Value::BigNumber(text),
            (b'$', _) => Value::Bulk(self.read_bytes(length?)?),
            (b'=', _) => Value::Verbatim(self.read_bytes(length?)?),
            (b'*', _) => Value::Array(self.read_items(length?)?),
            (b'~', _) => Value::Set(self.read_items(length?)?),
            (b'>', _) => Value::Push(self.read_items(length?)?),
            (b'%', _) => {
                let pairs = (0..length?).map(|_| Ok((self.try_read()?, self.try_read()?)));
                Value::Map(pairs.collect::<io::Result<_>>()?)
            }
            _ => return Err(malformed()),
        })
    }

    fn read_items(&mut self, count: usize) -> io::Result<Vec<Value>> {
        (0..count).map(|_| self.try_read()).collect()
    }

    fn read_bytes(&mut self, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length + 2];
        self.0.read_exact(&mut bytes)?;
        if bytes.split_off(length) == b"\r\n" {
            Ok(bytes)
        } else {
            Err(io::Error::other("a string is longer than its length"))
        }
    }
}

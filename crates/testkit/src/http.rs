//! A blocking HTTP client that sends exactly the headers that a test gives it.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// The timeout of one request. It is shorter than a wait, so that a poll can try again.
const TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Response {
    /// The status code; 0 if there was no response.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

/// Sends a GET.
pub fn get(addr: &str, path: &str) -> Response {
    send(addr, &format!("GET {path}"), "", "")
}

/// Sends an empty POST, such as to a failpoint, and asserts status 200.
#[track_caller]
pub fn post(addr: &str, path: &str) {
    let response = send(addr, &format!("POST {path}"), "", "");
    assert_eq!(response.status, 200, "{path}: {response:?}");
}

/// Sends a request. `headers` are complete lines.
pub fn send(addr: &str, method_and_path: &str, headers: &str, body: &str) -> Response {
    let Ok(stream) = TcpStream::connect(addr) else {
        return Response::default();
    };
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    exchange(stream, addr, method_and_path, headers, body)
}

/// Like [`send`], on an open stream, such as one with TLS.
pub fn exchange(
    mut stream: impl Read + Write,
    host: &str,
    method_and_path: &str,
    headers: &str,
    body: &str,
) -> Response {
    // In HTTP/1.0 the response is never chunked, and ends with the connection.
    let length = body.len();
    let request = format!(
        "{method_and_path} HTTP/1.0\r\nhost: {host}\r\n{headers}content-length: {length}\r\n\r\n{body}"
    );
    // A server that refuses a request may respond and close before it has read all of it.
    let _ = stream.write_all(request.as_bytes());
    let mut text = String::new();
    let _ = stream.read_to_string(&mut text);
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    Response {
        status: status.unwrap_or(0),
        head: head.to_owned(),
        body: body.to_owned(),
    }
}

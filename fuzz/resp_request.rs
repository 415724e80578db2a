//! The fuzz target for the parser of Redis clients' requests.

use bytes::{Bytes, BytesMut};
use catena_resp::request::{Limits, Parser, ProtocolError};

/// The documented limits of a line and of a command, which bound the memory of a connection.
const LINE_BYTES_MAX: usize = 64 << 10;
const COMMAND_BYTES_MAX: usize = 2 * catena_proto::limits::BATCH_BYTES_MAX;
/// The input byte that stands for a long run of letters, so that short inputs reach the limits.
const RUN: u8 = 0xff;
/// The length of a run. Two of them, and a few more bytes, exceed the limit of a line.
const RUN_BYTES: usize = LINE_BYTES_MAX / 2 - 4;
/// Maximum number of runs in one input, which keeps the target fast.
const RUNS_MAX: usize = 3;

type Parsed = Vec<Result<Vec<Bytes>, ProtocolError>>;

/// Fuzzes the parser. The first byte selects the limits and the sizes in which the rest arrives.
pub fn resp_request(data: &[u8]) {
    let Some((&choice, data)) = data.split_first() else {
        return;
    };
    let limits = [Limits::AUTHENTICATED, Limits::UNAUTHENTICATED][usize::from(choice & 1)];
    let runs: Vec<&[u8]> = data.splitn(RUNS_MAX + 1, |byte| *byte == RUN).collect();
    let data = runs.join(&[b'x'; RUN_BYTES][..]);

    let at_once = parse(&data, data.len(), &limits);
    // Long inputs arrive in larger pieces, to limit their number.
    let piece = 1 + usize::from(choice >> 1) + data.len() / 512;
    assert_eq!(parse(&data, piece, &limits), at_once, "pieces of {piece}");

    let commands: Parsed = at_once.into_iter().filter(Result::is_ok).collect();
    let mut encoded = Vec::new();
    for command in commands.iter().flatten() {
        assert!(!command.is_empty());
        encoded.extend(format!("*{}\r\n", command.len()).bytes());
        for argument in command {
            encoded.extend(format!("${}\r\n", argument.len()).bytes());
            encoded.extend_from_slice(argument);
            encoded.extend_from_slice(b"\r\n");
        }
    }
    assert_eq!(parse(&encoded, piece, &Limits::AUTHENTICATED), commands);
}

/// Parses `data`, which arrives in pieces of `piece` bytes, up to the first fatal error.
fn parse(data: &[u8], piece: usize, limits: &Limits) -> Parsed {
    let (mut parser, mut input, mut parsed) = (Parser::default(), BytesMut::new(), Vec::new());
    for piece in data.chunks(piece.max(1)) {
        input.extend_from_slice(piece);
        while let Some(next) = parser.next(&mut input, limits).transpose() {
            let is_fatal = next.as_ref().is_err_and(ProtocolError::is_fatal);
            parsed.push(next);
            if is_fatal {
                return parsed;
            }
            assert!(parsed.len() <= data.len(), "a result consumes input");
            assert_eq!(parser.held_bytes(), 0, "a command frees its memory");
        }
        assert!(input.len() <= LINE_BYTES_MAX && parser.held_bytes() <= COMMAND_BYTES_MAX);
    }
    parsed
}

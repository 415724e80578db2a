use proptest::prelude::*;

use super::*;

type Parsed = Vec<Result<Vec<Bytes>, ProtocolError>>;

/// Parses `bytes`, which arrive in pieces of `piece` bytes, up to the first fatal error.
fn parse(bytes: &[u8], piece: usize, limits: &Limits) -> Parsed {
    let (mut parser, mut input, mut parsed) = (Parser::default(), BytesMut::new(), Vec::new());
    for piece in bytes.chunks(piece) {
        input.extend_from_slice(piece);
        while let Some(next) = parser.next(&mut input, limits).transpose() {
            let is_fatal = next.as_ref().is_err_and(ProtocolError::is_fatal);
            parsed.push(next);
            if is_fatal {
                return parsed;
            }
        }
        assert!(parser.held_bytes() <= COMMAND_BYTES_MAX && input.len() <= LINE_BYTES_MAX);
    }
    parsed
}

fn encode(args: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        let header = format!("${}\r\n", arg.as_ref().len());
        bytes.extend([header.as_bytes(), arg.as_ref(), b"\r\n"].concat());
    }
    bytes
}

fn words(words: &[&'static str]) -> Vec<Bytes> {
    words.iter().map(|word| Bytes::from(*word)).collect()
}

#[test]
fn inline_commands_have_quotes_and_escapes() {
    let text = b"\r\nSET k\"a b\\x41\\n\" 'it\\'s' \"\"\r\n*0\r\n*-1\r\nPING\n";
    let expected = [words(&["SET", "ka bA\n", "it's", ""]), words(&["PING"])];
    assert_eq!(parse(text, 3, &Limits::AUTHENTICATED), expected.map(Ok));
}

#[test]
fn malformed_input_is_fatal() {
    let (long, open) = ("x".repeat(LINE_BYTES_MAX + 1), Limits::AUTHENTICATED);
    for (text, limits, why) in [
        ("*x\r\n", open, "invalid multibulk length"),
        ("*3000000000\r\n", open, "invalid multibulk length"),
        ("*1\r\n*1\r\n", open, "expected '$', got '*'"),
        ("*1\r\n$-1\r\n", open, "invalid bulk length"),
        ("*1\r\n$2000000000\r\n", open, "invalid bulk length"),
        ("*1\r\n$1\r\nabc", open, "longer than its header"),
        ("GET \"a\"b\r\n", open, "unbalanced quotes"),
        (&long, open, "too big inline request"),
        (
            "*11\r\n",
            Limits::UNAUTHENTICATED,
            "unauthenticated multibulk",
        ),
        (
            "*1\r\n$16385\r\n",
            Limits::UNAUTHENTICATED,
            "unauthenticated bulk",
        ),
    ] {
        let parsed = parse(text.as_bytes(), 1000, &limits);
        let is_expected = |text: &String| text.contains(why);
        assert!(
            matches!(&parsed[..], [Err(ProtocolError::Malformed(text))] if is_expected(text)),
            "{why}: {parsed:?}"
        );
    }
}

#[test]
fn an_oversized_command_is_skipped_and_the_next_one_is_parsed() {
    let value = vec![b'v'; VALUE_BYTES_MAX + 1];
    let bytes = [
        encode(&[&b"SET"[..], &value, b"NX"]),
        encode(&[&value[1..]; 5]),
        encode(&["PING"]),
    ];
    let expected = [
        Err(ProtocolError::ArgumentTooLarge),
        Err(ProtocolError::CommandTooLarge),
        Ok(words(&["PING"])),
    ];
    let parsed = parse(&bytes.concat(), 50_000, &Limits::AUTHENTICATED);
    assert!(parsed == expected);
}

proptest! {
    #[test]
    fn commands_survive_any_split(
        commands in prop::collection::vec(prop::collection::vec(any::<Vec<u8>>(), 1..5), 1..5),
        piece in 1..40_usize,
    ) {
        let bytes: Vec<u8> = commands.iter().flat_map(|args| encode(args)).collect();
        let to_bytes = |args: Vec<Vec<u8>>| Ok(args.into_iter().map(Bytes::from).collect());
        let expected: Parsed = commands.into_iter().map(to_bytes).collect();
        prop_assert_eq!(parse(&bytes, piece, &Limits::AUTHENTICATED), expected);
    }

    #[test]
    fn garbage_gives_the_same_result_for_any_split(
        text in "([*$][-0-3]?\r?\n|[a\"'\\\\ ]|\r\n){1,30}",
        piece in 1..8_usize,
    ) {
        let parse = |piece| parse(text.as_bytes(), piece, &Limits::AUTHENTICATED);
        prop_assert_eq!(parse(piece), parse(usize::MAX));
    }
}

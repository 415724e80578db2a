//! A lexer that finds the same token boundaries as Lua's. It accepts anything: Lua reports errors.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Name,
    Number,
    /// A string in quotes, which may contain escapes.
    Quoted,
    /// A string in long brackets.
    Long,
    /// A keyword, an operator or punctuation.
    Symbol,
    /// The empty token that ends every list.
    End,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) kind: Kind,
    /// The white space and comments before the token.
    pub(super) space: &'a [u8],
    pub(super) text: &'a [u8],
}

/// Splits the source so that the tokens, with their space, add up to it.
pub(super) fn split(mut rest: &[u8]) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    loop {
        let (space, after) = rest.split_at(space_length(rest));
        let (kind, length) = token(after);
        let (text, after) = after.split_at(length);
        tokens.push(Token { kind, space, text });
        if kind == Kind::End {
            return tokens;
        }
        rest = after;
    }
}

fn space_length(text: &[u8]) -> usize {
    let mut at = 0;
    loop {
        at += match &text[at..] {
            [b' ' | b'\t'..=b'\r', ..] => 1,
            [b'-', b'-', comment @ ..] => {
                let line = || span(comment, |byte| !matches!(byte, b'\n' | b'\r'));
                2 + long_length(comment).unwrap_or_else(line)
            }
            _ => return at,
        };
    }
}

fn token(text: &[u8]) -> (Kind, usize) {
    if let Some(length) = long_length(text) {
        return (Kind::Long, length);
    }
    match text {
        [] => (Kind::End, 0),
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => (Kind::Number, number_length(text)),
        [b'a'..=b'z' | b'A'..=b'Z' | b'_', ..] => {
            let length = span(text, |byte| byte.is_ascii_alphanumeric() || byte == b'_');
            let keyword = is_keyword(&text[..length]);
            (if keyword { Kind::Symbol } else { Kind::Name }, length)
        }
        [b'"' | b'\'', ..] => (Kind::Quoted, quoted_length(text)),
        [b'.', b'.', b'.', ..] => (Kind::Symbol, 3),
        [b'=' | b'~' | b'<' | b'>', b'=', ..] => (Kind::Symbol, 2),
        [first @ (b'.' | b':' | b'/' | b'<' | b'>'), second, ..] if first == second => {
            (Kind::Symbol, 2)
        }
        _ => (Kind::Symbol, 1),
    }
}

fn is_keyword(word: &[u8]) -> bool {
    const KEYWORDS: &str = "and break do else elseif end false for function goto if in local nil \
                            not or repeat return then true until while";
    KEYWORDS
        .split(' ')
        .any(|keyword| keyword.as_bytes() == word)
}

fn span(text: &[u8], accept: impl Fn(u8) -> bool) -> usize {
    text.iter().take_while(|byte| accept(**byte)).count()
}

/// Returns the length of the `[==[ ... ]==]` that starts the text, if one does.
fn long_length(text: &[u8]) -> Option<usize> {
    let level = span(text.strip_prefix(b"[")?, |byte| byte == b'=');
    let body = text[1 + level..].strip_prefix(b"[")?;
    let closing = [b"]", &text[1..=level], b"]"].concat();
    let end = memchr::memmem::find(body, &closing);
    Some(end.map_or(text.len(), |end| end + 2 * closing.len()))
}

fn number_length(text: &[u8]) -> usize {
    let hex = matches!(text, [b'0', b'x' | b'X', ..]);
    let exponent = if hex { b'p' } else { b'e' };
    let continues = |pair: &&[u8]| match pair[1] {
        b'+' | b'-' => pair[0].to_ascii_lowercase() == exponent,
        byte => byte == b'.' || byte.is_ascii_alphanumeric(),
    };
    1 + text.windows(2).take_while(continues).count()
}

fn quoted_length(text: &[u8]) -> usize {
    let mut at = 1;
    while let Some(&byte) = text.get(at) {
        at += if byte == b'\\' { 2 } else { 1 };
        if byte == text[0] {
            return at;
        }
    }
    text.len()
}

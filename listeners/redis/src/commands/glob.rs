//! Redis's glob patterns: `*`, `?`, classes such as `[^a-c]`, and `\` to escape.

/// Returns true if `pattern` matches all of `text`. The cost is at most the product of the lengths.
pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    matches_counting(pattern, text, &mut 0)
}

/// Like [`matches()`], and adds about the number of bytes that it compares to `cost`.
pub(crate) fn matches_counting(mut pattern: &[u8], mut text: &[u8], cost: &mut usize) -> bool {
    *cost += 1;
    // Redis matches the empty key with a single star, but not with several.
    if text.is_empty() {
        return matches!(pattern, b"" | b"*");
    }
    // Only the last star needs a retry: it can absorb whatever an earlier one could.
    let mut retry = None;
    while let [byte, after @ ..] = text {
        *cost += if pattern.starts_with(b"[") {
            pattern.len()
        } else {
            1
        };
        if let [b'*', rest @ ..] = pattern {
            (pattern, retry) = (rest, Some((rest, text)));
        } else if let Some(rest) = match_one(pattern, *byte) {
            (pattern, text) = (rest, after);
        } else if let Some((rest, [_, after @ ..])) = retry {
            (pattern, text, retry) = (rest, after, Some((rest, after)));
        } else {
            return false;
        }
    }
    *cost += pattern.len();
    pattern.iter().all(|byte| *byte == b'*')
}

/// Returns the bytes with which every match starts.
pub(crate) fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let special = pattern.iter().position(|byte| b"*?[\\".contains(byte));
    &pattern[..special.unwrap_or(pattern.len())]
}

/// Returns the rest of the pattern if its first element matches `byte`.
fn match_one(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (is_match, rest) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => (true, rest),
        [b'[', b'^', class @ ..] => {
            let (is_member, rest) = match_class(class, byte);
            (!is_member, rest)
        }
        [b'[', class @ ..] => match_class(class, byte),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte, rest),
    };
    is_match.then_some(rest)
}

fn match_class(mut class: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_member = false;
    loop {
        let (from, to, rest) = match class {
            [] => return (is_member, class),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [b']', rest @ ..] => return (is_member, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (*from..=*to).contains(&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis() {
        let stars = "a*".repeat(40) + "b";
        for (pattern, matching, other) in [
            ("h?llo", "hello", "hllo"),
            ("h*l*o", "hlolo", "hlol"),
            ("h[ae]llo", "hallo", "hillo"),
            ("h[^e]llo", "hallo", "hello"),
            ("[c-a\\]]", "]", "d"),
            ("a\\*", "a*", "ab"),
            ("a[b", "ab", "a["),
            ("", "", "a"),
            ("**", "a", ""),
            (&stars, &("a".repeat(50) + "b"), &"a".repeat(200)),
        ] {
            let (pattern, matching) = (pattern.as_bytes(), matching.as_bytes());
            assert!(matches(pattern, matching), "{pattern:?}");
            assert!(matching.starts_with(literal_prefix(pattern)));
            assert!(!matches(pattern, other.as_bytes()), "{pattern:?}");
        }
    }
}

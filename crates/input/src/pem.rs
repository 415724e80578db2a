//! Tolerance for PEM text that was pasted or concatenated.

/// Puts each marker on a line of its own, where a PEM reader looks for it. A reader silently skips
/// a block that is indented, or appended to a file without a final newline, or follows the byte
/// order mark of an appended file.
#[must_use]
pub fn normalize(text: &str) -> String {
    let text = text
        .replace('\u{feff}', "")
        .replace("----------BEGIN ", "-----\n-----BEGIN ");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concatenated_blocks_stay_apart() {
        let block = "-----BEGIN A-----\nAA==\n-----END A-----";
        for gap in ["", "\r\n  ", "\u{feff}", "\n\u{feff}"] {
            let text = normalize(&format!("{block}{gap}{block}"));
            assert_eq!(text, format!("{block}\n{block}\n"), "{gap:?}");
        }
    }
}

//! A command of the test, and its text.

use super::compare::Rule;

/// A command, and the rule by which its replies are compared.
#[derive(Clone, Debug, Default)]
pub(super) struct Command {
    pub(super) args: Vec<Vec<u8>>,
    pub(super) rule: Rule,
    /// The number of arguments without which the rule does not hold.
    pub(super) kept: usize,
}

impl Command {
    /// Returns the command that consists of these words, which are separated by spaces.
    pub(super) fn new(words: &str) -> Self {
        Self {
            args: words.split(' ').map(Vec::from).collect(),
            ..Self::default()
        }
    }

    pub(super) fn with<T: AsRef<[u8]>>(mut self, args: impl IntoIterator<Item = T>) -> Self {
        let args = args.into_iter().map(|arg| arg.as_ref().to_vec());
        self.args.extend(args);
        self
    }

    pub(super) fn compared(self, rule: Rule) -> Self {
        Self { rule, ..self }
    }

    /// Returns the command in the syntax of inline commands, which `redis-cli` also reads.
    pub(super) fn inline(&self) -> String {
        let words = self.args.iter().map(|arg| {
            let text = arg.escape_ascii().to_string();
            if text.is_empty() || text.contains('\\') {
                format!("\"{text}\"")
            } else if text.contains(' ') {
                format!("'{text}'")
            } else {
                text
            }
        });
        words.collect::<Vec<_>>().join(" ")
    }
}

/// Shortens a line for a report, and writes a long run of one letter as `x^5000`.
pub(super) fn abridged(line: &str) -> String {
    let letters = Vec::from_iter(line.chars());
    let runs = letters.chunk_by(char::eq).map(|run| match run.len() {
        length @ 30.. => format!("{}^{length}&", run[0]),
        _ => run.iter().collect(),
    });
    runs.collect::<String>().chars().take(400).collect()
}

//! Turns a Markdown page into Rust source that has the page's Rust blocks on their original lines.

/// The languages of blocks that are not compiled. Any other label is an error, so that Rust cannot
/// escape the check as `rs`, as `rust,ignore` or without a label.
const OTHER_LANGUAGES: &[&str] = &[
    "console", "ini", "js", "json", "python", "ruby", "sh", "sql", "text", "toml", "yaml",
];

/// Returns the source for `page`. Prose and other languages become empty lines.
pub(crate) fn to_rust(page: &str) -> String {
    let mut source = vec![String::new(); page.lines().count()];
    let mut lines = page.lines().enumerate();
    while let Some((start, line)) = lines.next() {
        let Some((marks, language)) = fence(line) else {
            continue;
        };
        let is_end = |line| fence(line) == Some((marks, ""));
        let body = lines.by_ref().take_while(|(_, line)| !is_end(line));
        let body = Vec::from_iter(body.map(|(_, line)| line));
        let end = start + body.len() + 1;
        if end == source.len() {
            source[start] = error("this block has no end");
        } else if language == "rust" {
            (source[start], source[end]) = wrapper(start + 1, &body);
            for (target, line) in source[start + 1..end].iter_mut().zip(body) {
                line.clone_into(target);
            }
        } else if !OTHER_LANGUAGES.contains(&language) {
            source[start] = error("label this block `rust`, or as in tests/guides/blocks.rs");
        }
    }
    source.join("\n")
}

/// Returns the marks and the label of a line that starts or ends a block, also in a list or quote.
fn fence(line: &str) -> Option<(&str, &str)> {
    let line = line.trim_start_matches([' ', '\t', '>', '-', '*']);
    let label = line.trim_start_matches(['`', '~']);
    let marks = line.strip_suffix(label)?;
    (marks.len() >= 3).then_some((marks, label.trim()))
}

/// Returns the code before and after the block at `line`. A block that defines a function must be
/// complete, with its imports. Any other is a fragment: the statements of an async function.
fn wrapper(line: usize, body: &[&str]) -> (String, String) {
    let defines_function = body.iter().any(|line| {
        let mut words = line.split_whitespace();
        words.find(|word| !["pub", "pub(crate)", "async"].contains(word)) == Some("fn")
    });
    if defines_function {
        (format!("mod line_{line} {{"), "}".to_owned())
    } else {
        let signature = "async fn fragment(client: Client, lock: Lock) -> Outcome";
        let before = format!("mod line_{line} {{ use crate::context::*; {signature} {{");
        (before, "Ok(()) } }".to_owned())
    }
}

fn error(message: &str) -> String {
    format!("compile_error!({message:?});")
}

//! Each concern of the replica keeps its fields to itself.

use crate::{assert_none, repository};

const DIR: &str = "chainnode/src/replica";

/// Returns the bodies of the top-level items in formatted `text` whose first line ends with `head`.
fn bodies<'a>(text: &'a str, head: &'a str) -> impl Iterator<Item = &'a str> {
    let starts = text.split(head).skip(1);
    starts.filter_map(|rest| rest.split("\n}").next())
}

/// Returns the fields of the struct `name` that other concerns can reach. `path` is within [`DIR`].
fn shared_fields(path: &str, text: &str, name: &str) -> Vec<String> {
    // In a concern's first module, `super` is the replica.
    let is_first = !path.trim_end_matches("/mod.rs").contains('/');
    let head = format!("struct {name} {{");
    let lines = bodies(text, &head).flat_map(str::lines).map(str::trim);
    let visible = lines.filter(|line| line.starts_with("pub ") || line.starts_with("pub("));
    let shared = visible.filter(|line| is_first || !line.starts_with("pub(super)"));
    shared.map(|line| format!("{path}: {line}")).collect()
}

/// Returns the path within [`DIR`] and the text of each file, without tests.
fn sources() -> Vec<(String, String)> {
    let paths = repository::files(DIR, "rs").into_iter();
    let read = |path: String| {
        let mut text = repository::text(&path).expect("the file exists");
        text.truncate(text.find("\nmod tests {").unwrap_or(text.len()));
        (path[DIR.len() + 1..].to_owned(), text)
    };
    paths
        .filter(|path| !path.contains("tests"))
        .map(read)
        .collect()
}

#[test]
fn the_fields_of_a_concern_are_private_to_its_directory() {
    let root = repository::text(&format!("{DIR}/mod.rs")).expect("the file exists");
    let fields = bodies(&root, "struct Replica {").flat_map(str::lines);
    let types = fields.filter_map(|line| line.split_once(": ")?.1.strip_suffix(','));
    // The replica gets these from its driver, and only reads them.
    let inputs = [
        "Identity",
        "ReplicaSettings",
        "MemoryBudget",
        "SessionLimits",
    ];
    let concerns: Vec<&str> = types.filter(|name| !inputs.contains(name)).collect();
    assert!(concerns.contains(&"Links"), "{concerns:?}");
    let mut found = Vec::new();
    for (path, text) in sources() {
        for name in &concerns {
            found.extend(shared_fields(&path, &text, name));
        }
    }
    assert_none("Give the concern a method for each transition:", &found);
}

#[test]
fn shared_fields_are_detected() {
    let text = "struct A {\n a: u8,\n pub(super) b: u8,\n pub(in crate::replica) c: u8,\n}";
    for (path, expected) in [("link/a.rs", 1), ("link/mod.rs", 2), ("floor.rs", 2)] {
        assert_eq!(shared_fields(path, text, "A").len(), expected, "{path}");
    }
}

//! Each concern of the replica keeps its fields to itself, and few methods can change them all.

use crate::{assert_none, repository};

const DIR: &str = "chainnode/src/replica";
/// The most methods that take `&mut Replica`. Lower it when one moves to its concern.
const MUTABLE_METHODS_MAX: usize = 99;

/// Returns the bodies of the top-level items in formatted `text` whose first line ends with `head`.
fn bodies<'a>(text: &'a str, head: &'a str) -> impl Iterator<Item = &'a str> {
    let starts = text.split(head).skip(1);
    starts.filter_map(|rest| rest.split("\n}").next())
}

fn mutable_methods(text: &str) -> usize {
    let receivers = |body: &str| {
        let parameters = body.split("fn ").filter_map(|rest| rest.split_once('('));
        let first = parameters.filter_map(|(_, list)| list.split([',', ')']).next());
        first.filter(|first| first.ends_with("mut self")).count()
    };
    let methods: usize = bodies(text, "impl Replica {").map(receivers).sum();
    methods + text.matches(": &mut Replica").count()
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
fn few_methods_can_change_the_entire_replica() {
    let count: usize = sources()
        .iter()
        .map(|(_, text)| mutable_methods(text))
        .sum();
    assert!(
        (1..=MUTABLE_METHODS_MAX).contains(&count),
        "{count} methods take `&mut Replica`, and the limit is {MUTABLE_METHODS_MAX}: add the \
         method to its concern, or to a type that borrows only what it changes, such as `Writer`"
    );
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
fn shared_fields_and_mutable_methods_are_detected() {
    let text = "struct A {\n a: u8,\n pub(super) b: u8,\n pub(in crate::replica) c: u8,\n}";
    for (path, expected) in [("link/a.rs", 1), ("link/mod.rs", 2), ("floor.rs", 2)] {
        assert_eq!(shared_fields(path, text, "A").len(), expected, "{path}");
    }
    let text = "impl Replica {\n fn a(&self) {}\n fn b(\n &mut self,\n ) { c(&mut self.d) }\n}\n\
                impl Links {\n fn e(&mut self) {}\n}\nfn f(replica: &mut Replica) {}";
    assert_eq!(mutable_methods(text), 2);
}

//! Reads the `Dockerfile` and `compose.yaml`, in the few forms that those two files use.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

const DOCKERFILE: &str = include_str!("../../../Dockerfile");
const COMPOSE: &str = include_str!("../../../compose.yaml");

/// Returns the arguments of each instruction `name` in the last stage of the Dockerfile.
pub(super) fn instructions(name: &str) -> Vec<String> {
    let (_, stage) = DOCKERFILE.rsplit_once("\nFROM ").expect("two stages");
    let stage = stage.replace("\\\n", "");
    let arguments = stage
        .lines()
        .filter_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    arguments.map(str::to_owned).collect()
}

/// Returns the command of an instruction in exec form.
pub(super) fn exec_form(name: &str) -> Vec<String> {
    let arguments = instructions(name).concat();
    let list = &arguments[arguments.find('[').expect("exec form")..];
    serde_json::from_str(list).expect("a list of strings")
}

/// Returns the services by name.
pub(super) fn services() -> Map<String, Value> {
    let is_content = |line: &&str| !line.trim().is_empty() && !line.trim().starts_with('#');
    let lines: Vec<&str> = COMPOSE.lines().filter(is_content).collect();
    let file = block(&lines, &mut BTreeMap::new());
    file["services"].as_object().expect("services").clone()
}

/// Parses a YAML block: a list or a mapping, whose values are blocks, JSON or plain text.
fn block(lines: &[&str], anchors: &mut BTreeMap<String, Value>) -> Value {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let scalar = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
    let (mut list, mut mapping) = (Vec::new(), Map::new());
    for entry in lines.chunk_by(|_, next| indent(next) > indent(lines[0])) {
        let (key, text) = match entry[0].trim().strip_prefix("- ") {
            Some(item) => ("-", item),
            None => entry[0].trim().split_once(':').expect("KEY: VALUE"),
        };
        let text = text.trim();
        let value = match text.strip_prefix('*') {
            Some(anchor) => anchors[anchor].clone(),
            None if entry.len() > 1 => block(&entry[1..], anchors),
            None => scalar(text),
        };
        if let Some(anchor) = text.strip_prefix('&') {
            anchors.insert(anchor.to_owned(), value.clone());
        }
        match value {
            Value::Object(merged) if key == "<<" => mapping.extend(merged),
            value if key == "-" => list.push(value),
            value => drop(mapping.insert(key.to_owned(), value)),
        }
    }
    match list.is_empty() {
        true => mapping.into(),
        false => list.into(),
    }
}

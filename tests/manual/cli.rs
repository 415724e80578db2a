//! Generates the CLI and configuration references from the command definitions.

use clap::{Arg, Command};

use crate::manual::generated::{check, code, table};

fn root() -> Command {
    let mut root = catena::command();
    root.build();
    root
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command
        .get_subcommands()
        .filter(|sub| !sub.is_hide_set() && sub.get_name() != "help")
}

/// Returns every visible command below `command`, depth first.
fn descendants(command: &Command) -> Vec<&Command> {
    subcommands(command)
        .flat_map(|sub| std::iter::once(sub).chain(descendants(sub)))
        .collect()
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().expect("the command is built")
}

/// Returns the visible arguments of `command`, without those that every command has. Positional
/// ones come first.
fn own_arguments<'a>(command: &'a Command, root: &'a Command) -> impl Iterator<Item = &'a Arg> {
    let flags = command.get_arguments().filter(|arg| !arg.is_positional());
    command.get_positionals().chain(flags).filter(move |arg| {
        let inherited = root
            .get_arguments()
            .any(|other| other.get_id() == arg.get_id());
        !arg.is_hide_set() && !inherited
    })
}

fn synopsis(arg: &Arg) -> String {
    match arg.get_short() {
        Some(short) if arg.get_long().is_some() => code(format!("-{short}, {arg}")),
        _ => code(arg.to_string()),
    }
}

fn variable(arg: &Arg) -> String {
    code(arg.get_env().unwrap_or_default().to_string_lossy())
}

fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help());
    let help = help.unwrap_or_else(|| panic!("{arg} has no help text"));
    let mut text = help.to_string().trim_end_matches('.').to_owned();
    if arg.get_action().takes_values() {
        let values = arg.get_possible_values();
        let values = values.iter().filter(|value| !value.is_hide_set());
        let values: Vec<String> = values.map(|value| code(value.get_name())).collect();
        if !values.is_empty() {
            text += &format!(". One of {}", values.join(", "));
        }
        let defaults = arg.get_default_values().iter();
        let defaults: Vec<_> = defaults.map(|value| value.to_string_lossy()).collect();
        if !defaults.concat().is_empty() {
            text += &format!(" [default: {}]", code(defaults.join(",")));
        }
    }
    text
}

fn arguments_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: Vec<_> = arguments
        .map(|arg| match variable(arg) {
            name if name.is_empty() => [synopsis(arg), description(arg)],
            name => [synopsis(arg), format!("{} [env: {name}]", description(arg))],
        })
        .collect();
    if rows.is_empty() {
        return String::new();
    }
    table(["Argument", "Description"], rows) + "\n"
}

fn examples(command: &Command) -> String {
    let text = command.get_after_long_help().or(command.get_after_help());
    text.map(|text| format!("```text\n{}\n```\n\n", text.to_string().trim()))
        .unwrap_or_default()
}

fn section(command: &Command, root: &Command) -> String {
    let name = full_name(command);
    let about = command.get_long_about().or(command.get_about());
    let about = about.unwrap_or_else(|| panic!("`{name}` has no description"));
    let level = if name.split(' ').count() > 2 {
        "###"
    } else {
        "##"
    };
    let mut text = format!("{level} {name}\n\n{about}\n\n");
    if !command.has_subcommands() {
        let usage = command.clone().render_usage().to_string();
        text += &format!("```text\n{usage}\n```\n\n");
    }
    text + &arguments_table(own_arguments(command, root)) + &examples(command)
}

#[test]
fn the_cli_reference_matches_the_commands() {
    let root = root();
    let index = subcommands(&root).map(|command| {
        let name = command.get_name();
        let about = command.get_about().map(ToString::to_string);
        [
            format!("[`{name}`](#catena-{name})"),
            about.unwrap_or_default(),
        ]
    });
    let globals = root.get_arguments().filter(|arg| !arg.is_hide_set());
    let commands = descendants(&root).into_iter();
    check(
        "docs/reference/cli.md",
        &[
            ("index", table(["Command", "Description"], index)),
            (
                "global options",
                arguments_table(globals) + &examples(&root),
            ),
            (
                "commands",
                commands.map(|command| section(command, &root)).collect(),
            ),
        ],
    );
}

#[test]
fn every_command_has_examples() {
    let root = root();
    let without: Vec<&str> = descendants(&root)
        .into_iter()
        .filter(|command| !command.has_subcommands() && !examples(command).contains("catena "))
        .map(full_name)
        .collect();
    assert!(without.is_empty(), "no examples in --help: {without:?}");
}

#[test]
fn examples_fit_the_default_help_width() {
    let root = root();
    let text: String = descendants(&root).into_iter().map(examples).collect();
    let long: Vec<&str> = text
        .lines()
        .filter(|line| line.chars().count() > 100)
        .collect();
    assert!(
        long.is_empty(),
        "clap would wrap these lines again: {long:#?}"
    );
}

/// Returns the keys that `catena serve DAEMON` accepts in its file. The daemon lists them when it
/// meets an unknown key.
fn file_keys(daemon: &str) -> Vec<String> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = crate::harness::write(dir.path(), "config.toml", "zzzzzz = 1\n");
    let error = crate::harness::run(&["serve", daemon, "--config", &file]).stderr;
    let (_, keys) = error
        .split_once("expected one of")
        .unwrap_or_else(|| panic!("the error lists no keys: {error}"));
    let keys = keys.lines().next().unwrap_or_default();
    keys.split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

fn keys_table(root: &Command, daemon: &str) -> String {
    let serve = root.find_subcommand("serve").expect("`serve` exists");
    let command = serve.find_subcommand(daemon).expect("the daemon exists");
    let mut undocumented = file_keys(daemon);
    let rows: Vec<_> = own_arguments(command, root)
        .map(|arg| {
            let key = arg.get_long().unwrap_or_default().replace('-', "_");
            let key = undocumented.extract_if(.., |name| *name == key).next();
            let key = code(key.unwrap_or_default());
            [key, synopsis(arg), variable(arg), description(arg)]
        })
        .collect();
    assert!(
        undocumented.is_empty(),
        "keys without a flag: {undocumented:?}"
    );
    table(["Key", "Flag", "Variable", "Description"], rows)
}

#[test]
fn the_configuration_reference_matches_the_daemons() {
    let root = root();
    check(
        "docs/reference/configuration.md",
        &["node", "master"].map(|daemon| (daemon, keys_table(&root, daemon))),
    );
}

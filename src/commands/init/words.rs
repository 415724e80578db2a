//! Finds command lines that parse, but not as their author meant.
//!
//! Almost any word is a valid host, and hosts and shard boundaries are hard to remove later. The
//! parsed arguments no longer show the order of the words, so this reads the command line itself.

use std::path::Path;

use catena_input::address::split_list;

use crate::cli::exit::Failure;
use crate::cli::output::shell_word;

/// The flags that take no value.
const SWITCHES: [&str; 3] = ["--no-scaling", "--ipv6", "--plaintext"];
/// The flags that take a comma-separated list.
const LISTS: [&str; 4] = ["--masters", "--zones", "--split-keys", "--replace"];
/// The extensions of files that hold lists or configs. None is a top-level domain.
const EXTENSIONS: [&str; 12] = [
    "txt", "csv", "tsv", "list", "lst", "ini", "cfg", "conf", "json", "toml", "yaml", "yml",
];
/// The words that are taken for the value of a switch.
const BOOLEANS: [&str; 6] = ["true", "false", "yes", "no", "on", "off"];
/// The words at the start of the hosts that are a column's heading or a subcommand.
const HEADINGS: [&str; 6] = ["host", "hosts", "hostname", "name", "ip", "add"];

/// A flag, and the words up to the next flag.
#[derive(Debug)]
struct Group<'a> {
    flag: &'a str,
    value: &'a str,
    /// True for the form `--flag=value`.
    is_joined: bool,
    /// The words after the value, which the parser takes for hosts.
    hosts: Vec<&'a str>,
}

/// Refuses the process's command line if it is ambiguous. Otherwise returns the warnings about it.
/// `hosts` and `masters` are its parsed arguments.
pub(super) fn check(hosts: &[String], masters: Option<&str>) -> Result<Vec<String>, Failure> {
    let words = std::env::args_os().skip(1);
    let words: Vec<String> = words
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let is_file = |name: &str| Path::new(name).is_file();
    let masters = Vec::from_iter(masters.map(String::from));
    let mut warnings = Vec::from_iter(check_hosts(hosts, &is_file)?);
    warnings.extend(check_hosts(&masters, &is_file)?);
    warnings.extend(check_order(&words, &is_file)?);
    Ok(warnings)
}

fn has_list_extension(word: &str) -> bool {
    let extension = word
        .rsplit_once('.')
        .map(|parts| parts.1.to_ascii_lowercase());
    extension.is_some_and(|extension| EXTENSIONS.contains(&extension.as_str()))
}

/// Refuses a list of hosts that is a file, or the contents of one with more than hosts in it.
/// Returns a warning if it only may be.
fn check_hosts(
    arguments: &[String],
    is_file: &dyn Fn(&str) -> bool,
) -> Result<Option<String>, Failure> {
    let words: Vec<&str> = arguments
        .iter()
        .flat_map(|argument| split_list(argument))
        .collect();
    let Some(&first) = words.first() else {
        return Ok(None);
    };
    let refuse = |word: &str, why: &str, fix: &str| {
        let help = format!("{fix}; for a host of this name, end it with a dot");
        Err(Failure::usage(format!("host {word:?}"), why, help))
    };
    // A single file among hosts may be one that is named after a host.
    let is_count = first.parse::<usize>().is_ok();
    let file = words.iter().copied().find(|word| has_list_extension(word));
    let file = file.or((!is_count && words.iter().all(|word| is_file(word))).then_some(first));
    if let Some(file) = file {
        let fix = format!("pass the hosts in it: \"$(cat {})\"", shell_word(file));
        return refuse(file, "it is the name of a file", &fix);
    }
    let heading = first.trim_start_matches('\u{feff}').to_ascii_lowercase();
    if heading == "help" || words.len() > 1 && HEADINGS.contains(&heading.as_str()) {
        let why = "it looks like a heading or a subcommand";
        return refuse(first, why, "give only hosts, or see --help");
    }
    super::table::check(&arguments.join(" "))
}

/// Splits a command line at its flags. Also returns the hosts that follow no flag.
fn groups(words: &[String]) -> (Vec<&str>, Vec<Group<'_>>) {
    let (mut leading, mut groups) = (Vec::new(), Vec::<Group<'_>>::new());
    let mut has_command = false;
    let mut words = words.iter().map(String::as_str);
    while let Some(word) = words.next() {
        if word == "--" {
            leading.extend(words.by_ref());
        } else if word.starts_with("--") {
            let (flag, value) = match word.split_once('=') {
                Some(joined) => joined,
                None if SWITCHES.contains(&word) => (word, ""),
                None => (word, words.next().unwrap_or_default()),
            };
            groups.extend(has_command.then(|| Group {
                flag,
                value,
                is_joined: flag != word,
                hosts: Vec::new(),
            }));
        } else if std::mem::replace(&mut has_command, true) {
            let last = groups.last_mut();
            last.map_or(&mut leading, |group| &mut group.hosts)
                .push(word);
        }
    }
    (leading, groups)
}

/// Refuses words that may belong to the flag before them, but that the parser takes for hosts.
fn check_order(words: &[String], is_file: &dyn Fn(&str) -> bool) -> Result<Vec<String>, Failure> {
    let (leading, groups) = groups(words);
    let runs = groups
        .iter()
        .filter(|group| !group.hosts.is_empty())
        .count();
    let is_scattered = runs + usize::from(!leading.is_empty()) > 1;
    let mut warnings = Vec::new();
    for group in &groups {
        let Group { flag, value, .. } = *group;
        if LISTS.contains(&flag) && has_list_extension(value) && is_file(value) {
            let help = format!(
                "pass its lines: {flag} \"$(paste -sd, {})\"",
                shell_word(value)
            );
            let why = "it is the name of a file";
            return Err(Failure::usage(format!("{flag} {value}"), why, help));
        }
        let Some(&next) = group.hosts.first() else {
            continue;
        };
        if SWITCHES.contains(&flag) {
            if BOOLEANS.contains(&next.to_ascii_lowercase().as_str()) {
                let why = format!("the flag takes no value, so {next:?} would become a host");
                let help = format!("give {flag} alone, or leave it out");
                return Err(Failure::usage(format!("{flag} {next}"), why, help));
            }
        } else if group.may_continue(is_scattered) {
            // Without other hosts, the end of the list is unknown.
            let rest = group.hosts.iter().take(if is_scattered { 6 } else { 1 });
            let items = std::iter::once(&value).chain(rest);
            let items: Vec<&str> = items.map(|item| item.trim_matches(',')).collect();
            return Err(Failure::usage(
                format!("{flag} {value} {next}"),
                format!("{next:?} could be part of {flag} or a host"),
                format!(
                    "separate a list with commas: {flag} {}; to end it, put all hosts first, or \
                     all after {flag}={value}",
                    items.join(",")
                ),
            ));
        } else if is_scattered && !leading.is_empty() {
            warnings.push(format!(
                "{next:?} is taken for a host, and not for a part of {flag}: quote a value that \
                 has spaces"
            ));
        }
    }
    Ok(warnings)
}

impl Group<'_> {
    /// Returns true if the hosts after the value may be further items of its list. `is_scattered`
    /// is true if there are hosts elsewhere too.
    fn may_continue(&self, is_scattered: bool) -> bool {
        let (value, next) = (self.value, self.hosts.first().copied().unwrap_or_default());
        let is_count = self.flag == "--masters" && value.trim().parse::<usize>().is_ok();
        if !LISTS.contains(&self.flag) || is_count {
            return false;
        }
        if is_scattered || value.ends_with(',') || next.starts_with(',') {
            return true;
        }
        if self.is_joined || split_list(value).count() > 1 {
            return false;
        }
        // `--masters m1 db1 db2` and `--masters db1 db1 db2` mean one master.
        let stem = |host: &str| host.replace(|c: char| c.is_ascii_digit(), "");
        let is_host = self
            .hosts
            .iter()
            .flat_map(|list| split_list(list))
            .any(|host| host == value);
        match self.flag {
            "--split-keys" => true,
            "--masters" => !is_host && stem(value) == stem(next),
            // A wrong number of items is refused later.
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split(' ').map(String::from).collect()
    }

    fn is_file(name: &str) -> bool {
        ["inventory", "db1", "keys.txt", "3"].contains(&name)
    }

    #[test]
    fn words_that_may_belong_to_a_flag_are_refused() {
        for (line, expected) in [
            ("a b c --masters m1 m2 m3", "--masters m1,m2,m3;"),
            ("a b c --masters=m1 m2 m3", "--masters m1,m2,m3;"),
            ("a b c --masters m1,m2 m3", "--masters m1,m2,m3;"),
            ("--masters x, y, z a b", "--masters x,y;"),
            ("--masters m1 m2 m3 a b c", "--masters m1,m2;"),
            ("--masters x y z --dir d a b c", "--masters x,y,z;"),
            ("--masters x y z -- a b c", "--masters x,y,z;"),
            ("a b c --zones x y z", "--zones x,y,z;"),
            ("a b --split-keys=g p", "--split-keys g,p;"),
            ("a b --split-keys g,m p", "--split-keys g,m,p;"),
            ("c d --replace a b", "--replace a,b;"),
            ("a b --split-keys keys.txt", "paste -sd, keys.txt"),
            ("a b --plaintext false", "leave it out"),
        ] {
            let line = format!("--output json init {line}");
            let failure = check_order(&words(&line), &is_file).expect_err(&line);
            assert!(failure.help.contains(expected), "{line}: {failure:?}");
        }
    }

    #[test]
    fn hosts_may_follow_a_flag_whose_value_has_clearly_ended() {
        for (line, warnings) in [
            ("a b c --masters m1,m2,m3 --zones x,y,z", 0),
            ("--masters m1,m2,m3 m4 m5", 0),
            ("--masters=m1 m2 m3", 0),
            ("--masters m1 db1 db2", 0),
            ("--masters db2 db1 db2", 0),
            ("--masters 3 a b c", 0),
            ("--zones x a", 0),
            ("--split-keys g -- a b", 0),
            ("--split-keys=db1 a b", 0),
            ("a --plaintext b", 0),
            ("a b --dir my cluster", 1),
        ] {
            let line = format!("--timeout 1s init {line}");
            let found = check_order(&words(&line), &is_file).expect(&line);
            assert_eq!(found.len(), warnings, "{line}");
        }
    }

    #[test]
    fn a_file_and_its_other_columns_are_not_hosts() {
        for (line, expected) in [
            ("hosts.txt", "file"),
            ("a more.CSV", "file"),
            ("inventory", "file"),
            ("Hostname a b", "heading"),
            ("help", "subcommand"),
            ("10.0.0.1 a 10.0.0.2 b", "/etc/hosts"),
            ("a 10.0.0.1 b 10.0.0.2", "/etc/hosts"),
            ("10.0.0.1 a.lan a 10.0.0.2 b.lan b", "/etc/hosts"),
            ("10.0.0.1 a ::2 b db backup", "/etc/hosts"),
            ("10.0.0.1 a.lan a", "/etc/hosts"),
        ] {
            let failure = check_hosts(&words(line), &is_file).expect_err(line);
            assert!(failure.why.contains(expected), "{line}: {failure:?}");
        }
        for line in [
            "hosts.txt.",
            "db1 db2",
            "3",
            "10.0.0.1,a,10.0.0.2,b",
            "10.0.0.1 a b",
            "10.0.0.1 10.0.0.2 a",
        ] {
            check_hosts(&words(line), &is_file).expect(line);
        }
    }

    #[test]
    fn every_switch_is_known() {
        let command = super::super::Args::augment_args(clap::Command::new("init"));
        let command = crate::cli::Global::augment_args(command);
        let switches = command.get_arguments();
        let switches = switches.filter(|argument| !argument.get_action().takes_values());
        let switches = switches.filter_map(|argument| Some(format!("--{}", argument.get_long()?)));
        assert_eq!(switches.collect::<Vec<_>>(), SWITCHES);
    }
}

//! Extracts the calls of each function from the tokens of a source file.
//!
//! Test code is skipped, and so are the closures `move || …` and `let name = move |…| …`: these
//! forms pass work to another thread.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::source::{is_cfg_test, is_punct};

/// A function, or an `async` block inside one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Function {
    pub(crate) name: String,
    /// The type of the enclosing `impl`.
    pub(crate) owner: Option<String>,
    pub(crate) has_self: bool,
    pub(crate) is_async: bool,
    pub(crate) calls: Vec<Call>,
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// The path as written. A macro's name ends with `!`.
    pub(crate) path: Vec<String>,
    /// For a method call, the identifier before the dot; empty if the receiver is an expression.
    pub(crate) receiver: Option<String>,
    pub(crate) has_arguments: bool,
    pub(crate) is_awaited: bool,
    pub(crate) line: usize,
}

pub(crate) fn functions(text: &str) -> Vec<Function> {
    let mut found = Vec::new();
    let tokens = text.parse().expect("the text is Rust");
    walk(tokens, &mut Function::default(), &mut found);
    found
}

fn walk(stream: TokenStream, current: &mut Function, found: &mut Vec<Function>) {
    let tokens: Vec<_> = stream.into_iter().collect();
    let mut at = 0;
    while at < tokens.len() {
        let (before, rest) = tokens.split_at(at);
        at += match word(rest.first()).as_deref() {
            Some("impl") if current.name.is_empty() => {
                let mut scope = Function {
                    owner: impl_type(rest),
                    ..Function::default()
                };
                walk_body(rest, &mut scope, found)
            }
            Some("fn") if word(rest.get(1)).is_some() => {
                let parameters = rest
                    .iter()
                    .find(|token| is_group(Some(token), Delimiter::Parenthesis));
                let parameters = parameters.map(ToString::to_string).unwrap_or_default();
                let mut function = Function {
                    name: rest[1].to_string(),
                    owner: current.owner.clone(),
                    has_self: parameters
                        .split(',')
                        .take(1)
                        .any(|parameter| parameter.contains("self")),
                    // `poll` methods run on a worker too.
                    is_async: word(before.last()).is_some_and(|word| word == "async")
                        || parameters.contains("Context <"),
                    calls: Vec::new(),
                };
                let length = walk_body(rest, &mut function, found);
                found.push(function);
                length
            }
            Some("async") if word(rest.get(1)).is_none_or(|word| word == "move") => {
                let mut block = Function {
                    name: current.name.clone(),
                    owner: current.owner.clone(),
                    is_async: true,
                    ..Function::default()
                };
                let length = walk_body(rest, &mut block, found);
                found.push(block);
                length
            }
            Some("move") if is_handed_off(before, rest) => {
                let is_end = |token| is_punct(Some(token), ';') || is_punct(Some(token), ',');
                rest.iter().position(is_end).unwrap_or(rest.len())
            }
            Some(_) => read_call(before, rest, current),
            None if is_punct(rest.first(), '#') && is_cfg_test(rest.get(1)) => item_length(rest),
            None => {
                if let TokenTree::Group(group) = &rest[0] {
                    walk(group.stream(), current, found);
                }
                1
            }
        };
    }
}

fn is_handed_off(before: &[TokenTree], closure: &[TokenTree]) -> bool {
    is_punct(closure.get(1), '|') && (is_punct(closure.get(2), '|') || is_punct(before.last(), '='))
}

/// Walks the braces that end the item at the start of `tokens`, and returns the item's length.
fn walk_body(tokens: &[TokenTree], function: &mut Function, found: &mut Vec<Function>) -> usize {
    let length = item_length(tokens);
    if let TokenTree::Group(body) = &tokens[length - 1] {
        walk(body.stream(), function, found);
    }
    length
}

fn item_length(tokens: &[TokenTree]) -> usize {
    let is_end = |token| is_punct(Some(token), ';') || is_group(Some(token), Delimiter::Brace);
    let end = tokens.iter().position(is_end);
    end.map_or(tokens.len(), |end| end + 1)
}

/// Returns the last word of an `impl` header that is outside of generics and `where`.
fn impl_type(tokens: &[TokenTree]) -> Option<String> {
    let (mut depth, mut last) = (0, None);
    for token in &tokens[..item_length(tokens)] {
        depth += i32::from(is_punct(Some(token), '<')) - i32::from(is_punct(Some(token), '>'));
        match word(Some(token)) {
            Some(name) if name == "where" => break,
            Some(name) if depth <= 0 => last = Some(name),
            _ => {}
        }
    }
    last
}

/// Reads the path at the start of `rest`, records it if it is called, and returns its length.
fn read_call(before: &[TokenTree], rest: &[TokenTree], function: &mut Function) -> usize {
    let (mut path, mut length) = (vec![rest[0].to_string()], 1);
    while is_punct(rest.get(length), ':')
        && is_punct(rest.get(length + 1), ':')
        && let Some(next) = word(rest.get(length + 2))
    {
        path.push(next);
        length += 3;
    }
    if is_punct(rest.get(length), '!') {
        path = vec![format!("{}!", rest[length - 1])];
        length += 1;
    }
    if let Some(TokenTree::Group(arguments)) = rest.get(length)
        && arguments.delimiter() == Delimiter::Parenthesis
    {
        let receiver = || word(before.iter().rev().nth(1)).unwrap_or_default();
        function.calls.push(Call {
            path,
            receiver: is_punct(before.last(), '.').then(receiver),
            has_arguments: !arguments.stream().is_empty(),
            is_awaited: word(rest.get(length + 2)).is_some_and(|word| word == "await"),
            line: rest[0].span().start().line,
        });
    }
    length
}

fn word(token: Option<&TokenTree>) -> Option<String> {
    match token? {
        TokenTree::Ident(ident) => Some(ident.to_string()),
        _ => None,
    }
}

fn is_group(token: Option<&TokenTree>, delimiter: Delimiter) -> bool {
    matches!(token, Some(TokenTree::Group(group)) if group.delimiter() == delimiter)
}

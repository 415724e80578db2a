//! The script's commands about the access table, and the leader's decisions about nodes' tables.

use catena_master::control::limits::NEW_LEADER_GRACE;
use catena_master::leader::node_tables::NodeTables;
use catena_master::state::{Change, MasterState};
use catena_proto::access::{AccessChange, AccessTable, AccessVersion, Digest, Name, User};
use catena_proto::ids::NodeId;
use catena_proto::time::Mono;

use crate::state::script::Script;

fn name(text: &str) -> Result<Name, String> {
    text.parse().map_err(|_| format!("`{text}` is not a name"))
}

/// Parses `add USER`, `remove USER`, or `adopt GENERATION.NUMBER USER...`.
pub(crate) fn change(words: &[&str]) -> Result<Change, String> {
    let user = |word: &&str| {
        let tokens = vec![Digest::of(word.as_bytes())];
        let roles = [name("monitor")?].into();
        Ok::<_, String>((name(word)?, User { roles, tokens }))
    };
    Ok(match words {
        ["add", added] => {
            let (name, user) = user(added)?;
            Change::ChangeAccess(AccessChange::AddUser(name, user))
        }
        ["remove", removed] => Change::ChangeAccess(AccessChange::RemoveUser(name(removed)?)),
        ["adopt", version, users @ ..] => {
            let parts = version.split_once('.');
            let parts = parts.and_then(|(a, b)| Some((a.parse().ok()?, b.parse().ok()?)));
            let (generation, number) = parts.ok_or("expected GENERATION.NUMBER")?;
            Change::AdoptAccess(Box::new(AccessTable {
                version: AccessVersion { generation, number },
                users: users.iter().map(user).collect::<Result<_, _>>()?,
                ..AccessTable::default()
            }))
        }
        _ => return Err("access add, remove or adopt".into()),
    })
}

pub(crate) fn show(state: &MasterState) -> String {
    let table = state.access();
    let users: Vec<&str> = table.users.keys().map(Name::as_str).collect();
    format!("access table {}: [{}]", table.version, users.join(" "))
}

pub(crate) fn run(script: &mut Script, lines: &str) -> MasterState {
    for line in lines.split(';') {
        script.line(line).expect("a valid line");
    }
    script.checker.state.clone()
}

const NODES: [NodeId; 2] = [NodeId::new(1), NodeId::new(2)];
const CLUSTER: &str = "create 2; register 1; register 2; level 3; access add alice";

const fn version(number: u64) -> Option<AccessVersion> {
    let generation = 1;
    Some(AccessVersion { generation, number })
}

#[test]
fn a_state_without_users_or_actors_is_stored_as_before() {
    let state = run(&mut Script::new(), "create 1; register 1; level 3");
    let json = serde_json::to_string(&state).expect("JSON");
    assert!(
        !json.contains("access") && !json.contains("actor"),
        "{json}"
    );
}

#[test]
fn a_new_leader_relies_on_its_table_once_the_nodes_had_their_chance() {
    let mut script = Script::new();
    let state = run(&mut script, CLUSTER);
    let began = Mono::from_millis(0);
    let late = began.plus(NEW_LEADER_GRACE);
    let mut nodes = NodeTables::new(began);
    nodes.on_announcement(NODES[0], None);
    assert!(!nodes.is_settled(&state, began) && nodes.is_settled(&state, late));
    nodes.on_announcement(NODES[1], version(2));
    assert!(!nodes.is_settled(&state, late), "node 2 has a newer table");
    assert!(nodes.is_settled(&run(&mut script, "access adopt 1.2"), began));
    assert!(!nodes.is_settled(&run(&mut script, "restore"), late));
}

#[test]
fn restored_masters_thaw_only_with_the_newest_table_or_by_an_operator() {
    let mut script = Script::new();
    run(&mut script, CLUSTER);
    let state = run(&mut script, "restore");
    let mut nodes = NodeTables::new(Mono::from_millis(0));
    assert_eq!(nodes.blocks_thaw(&state), None, "plaintext nodes");
    NODES.into_iter().for_each(|node| nodes.expect(node));
    nodes.on_announcement(NODES[0], version(1));
    assert_eq!(nodes.blocks_thaw(&state), Some(NODES[1]));
    nodes.on_announcement(NODES[1], version(2));
    nodes.on_closed(NODES[1]);
    assert_eq!(nodes.blocks_thaw(&state), Some(NODES[1]));
    let adopted = run(&mut script, "access adopt 1.2");
    assert_eq!(nodes.blocks_thaw(&adopted), None);
    nodes.on_announcement(NODES[1], version(3));
    assert_eq!(nodes.blocks_thaw(&run(&mut script, "stop-waiting")), None);
}

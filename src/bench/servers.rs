//! Finds the server processes whose CPU time and memory a benchmark reports.

use std::path::Path;

use catena_platform::process;
use catena_proto::ids::ClusterId;
use serde::Deserialize;

use crate::cli::exit::Failure;

/// The part of the ready file of `catena dev` that lists the processes.
#[derive(Deserialize)]
struct ReadyFile {
    masters: Vec<Process>,
    nodes: Vec<Process>,
}

#[derive(Deserialize)]
struct Process {
    pid: u32,
}

/// Returns the PIDs of the servers: the given ones, else those in the ready file, else all local
/// processes that serve the cluster.
pub(crate) fn server_pids(
    given: Option<&[u32]>,
    ready_file: Option<&Path>,
    cluster: ClusterId,
) -> Result<Vec<u32>, Failure> {
    if let Some(pids) = given {
        return Ok(pids.to_vec());
    }
    let Some(path) = ready_file else {
        return Ok(find_servers(cluster));
    };
    let unreadable = |why: String| {
        Failure::usage(
            format!("--ready-file {}", path.display()),
            why,
            "pass the file that `catena dev --ready-file` wrote",
        )
    };
    let text = catena_input::text::read_file(path, catena_input::limits::CONFIG);
    let text = text.map_err(|why| unreadable(why.to_string()))?;
    let ready: ReadyFile =
        serde_json::from_str(&text).map_err(|why| unreadable(why.to_string()))?;
    Ok(ready
        .masters
        .into_iter()
        .chain(ready.nodes)
        .map(|process| process.pid)
        .collect())
}

/// Finds the cluster's local servers by their command lines.
fn find_servers(cluster: ClusterId) -> Vec<u32> {
    let mut pids = process::all_ids().unwrap_or_default();
    pids.retain(|pid| {
        let line = process::Process::with_id(*pid).command_line();
        line.is_some_and(|line| is_server_of(&line, cluster))
    });
    pids
}

/// Returns true if a NUL-separated command line is that of a server of `cluster`.
fn is_server_of(line: &[u8], cluster: ClusterId) -> bool {
    let words: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
    let cluster = cluster.to_string();
    words.contains(&&b"serve"[..]) && words.iter().any(|word| word.ends_with(cluster.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_recognized_by_their_cluster_id() {
        let ours = ClusterId::new(1);
        let line = |id: ClusterId| format!("catena\0serve\0node\0--cluster-id={id}\0").into_bytes();
        assert!(is_server_of(&line(ours), ours));
        assert!(!is_server_of(&line(ClusterId::new(2)), ours));
        assert!(!is_server_of(
            format!("catena\0bench\0{ours}\0").as_bytes(),
            ours
        ));
    }
}

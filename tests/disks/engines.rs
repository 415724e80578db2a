//! A power cut while an engine creates its directory. `jepsen/tests/engine_model` has later ones.

use catena_chainnode::engine::open::open;
use catena_chainnode::engine::{EngineError, EngineKind, EngineOptions, Progress};
use catena_proto::ids::ShardId;

use crate::{a_cut_copy, a_disk, can_mount};

const SMALL: EngineOptions = EngineOptions {
    cache_bytes: 1 << 20,
    row_cache_bytes: 64 << 10,
    write_buffer_bytes: 32 << 10,
};

/// What a cut leaves of a state that is being made is opened, or known to be of no use: a node then makes another one.
#[test]
fn a_cut_while_an_engine_is_made_keeps_no_node_from_starting() {
    if !can_mount() {
        return;
    }
    for kind in [EngineKind::Fjall, EngineKind::Sled] {
        let (dir, disk) = a_disk(2);
        let state = dir.path().join("state");
        let making = std::thread::spawn(move || drop(open(kind, &state, SMALL).expect("made")));
        let mut seed = 0;
        while seed < 5 || !making.is_finished() {
            seed += 1;
            let (copy_dir, _copy) = a_cut_copy(&disk, seed);
            match open(kind, &copy_dir.path().join("state"), SMALL) {
                Ok(engine) => {
                    let progress = engine.view().expect("a view").progress(ShardId::new(1));
                    assert_eq!(progress.expect("progress"), Progress::default());
                }
                Err(EngineError::Unusable { .. } | EngineError::Damaged { .. }) => {}
                Err(why) => panic!("{kind}, seed {seed}: {why}"),
            }
        }
        making.join().expect("it was made");
    }
}

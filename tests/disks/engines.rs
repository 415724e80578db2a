//! A power cut while an engine creates its directory. `jepsen/tests/engine_model` has later ones.

use catena_chainnode::engine::open::open;
use catena_chainnode::engine::{EngineError, EngineKind, EngineOptions, Progress};
use catena_proto::ids::ShardId;

use crate::disks::{can_mount, mount_after_power_cut, mount_disk};

const SMALL: EngineOptions = EngineOptions {
    cache_bytes: 1 << 20,
    row_cache_bytes: 64 << 10,
    write_buffer_bytes: 32 << 10,
};

/// A partly created state either opens or is reported as unusable, in which case a node creates a
/// new one.
#[test]
fn a_power_cut_during_engine_creation_does_not_prevent_a_restart() {
    if !can_mount() {
        return;
    }
    for kind in [EngineKind::Fjall, EngineKind::Sled] {
        let (dir, disk) = mount_disk(2);
        let state = dir.path().join("state");
        let creating =
            std::thread::spawn(move || drop(open(kind, &state, SMALL).expect("created")));
        let mut seed = 0;
        while seed < 5 || !creating.is_finished() {
            seed += 1;
            let (copy_dir, _copy) = mount_after_power_cut(&disk, seed);
            match open(kind, &copy_dir.path().join("state"), SMALL) {
                Ok(engine) => {
                    let progress = engine.view().expect("a view").progress(ShardId::new(1));
                    assert_eq!(progress.expect("progress"), Progress::default());
                }
                Err(EngineError::Unusable { .. } | EngineError::Damaged { .. }) => {}
                Err(error) => panic!("{kind}, seed {seed}: {error}"),
            }
        }
        creating.join().expect("the engine is created");
    }
}

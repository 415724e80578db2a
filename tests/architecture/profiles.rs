//! The `dist` profile inherits the package overrides of `release`, and must undo all of them.

use crate::{assert_none, repository};

#[test]
fn the_dist_profile_optimizes_every_crate_fully() {
    let manifest = repository::manifest("Cargo.toml");
    let (release, dist) = (
        &manifest["profile"]["release"],
        &manifest["profile"]["dist"],
    );
    let mut inherited = Vec::new();
    for (package, overrides) in release["package"].as_table().expect("a table") {
        for key in overrides.as_table().expect("a table").keys() {
            let value = dist["package"].get(package).and_then(|it| it.get(key));
            if value != Some(&dist[key]) {
                inherited.push(format!("{package}.{key} = {}", dist[key]));
            }
        }
    }
    assert_none("Add to [profile.dist.package] in Cargo.toml:", &inherited);
}

//! `catena version`: prints the version and build options.

use catena_chainnode::engine::EngineKind;
use serde::Serialize;

use crate::cli::exit::Failure;
use crate::cli::output::Output;

#[derive(Serialize)]
struct Version {
    version: &'static str,
    features: Vec<&'static str>,
    profile: &'static str,
    engines: [&'static str; 3],
}

/// Returns the enabled Cargo features that make the binary unfit for production.
fn features() -> Vec<&'static str> {
    let all = [
        // A build that includes tests or examples enables it without this crate's own feature.
        ("testing", catena_chainnode::runtime::TESTING),
        ("mutants", catena_chainnode::replica::MUTANTS),
    ];
    all.into_iter()
        .filter(|(_, on)| *on)
        .map(|(name, _)| name)
        .collect()
}

/// Prints the version, build features and storage engines.
pub(crate) fn run(output: &mut Output) -> Result<(), Failure> {
    let version = Version {
        version: env!("CARGO_PKG_VERSION"),
        features: features(),
        profile: if cfg!(debug_assertions) {
            "debug"
        } else {
            "release"
        },
        engines: EngineKind::ALL.map(EngineKind::as_str),
    };
    if output.is_json() {
        return output.json(&version);
    }
    let features = match version.features.as_slice() {
        [] => "none".to_owned(),
        some => some.join(", "),
    };
    output.line(format!("catena {}", version.version).as_bytes())?;
    output.line(format!("features: {features}").as_bytes())?;
    output.line(format!("profile:  {}", version.profile).as_bytes())?;
    output.line(
        format!(
            "engines:  {}",
            EngineKind::ALL.map(EngineKind::name).join(", ")
        )
        .as_bytes(),
    )
}

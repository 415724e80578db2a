//! The flags that define the waves of a rollout, shared by `settings set` and `rollout start`.

use std::time::Duration;

use catena_proto::wire;

/// The waves and soak time of a rollout.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RolloutPlan {
    /// Total nodes updated after each wave, as counts or percentages; a final wave updates the rest
    /// [default: 1,10%,50%]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = wave)]
    waves: Vec<wire::RolloutWave>,
    /// Time that each wave must stay healthy, including the final one [default: 2m, and 10m for the
    /// final wave]
    #[arg(long, value_name = "DURATION", value_parser = crate::cli::arguments::duration)]
    soak: Option<Duration>,
}

impl RolloutPlan {
    pub(crate) fn to_wire(&self) -> wire::RolloutPlan {
        let soak = self
            .soak
            .map(|soak| u64::try_from(soak.as_millis()).unwrap_or(u64::MAX));
        wire::RolloutPlan {
            waves: self.waves.clone(),
            soak_ms: soak,
            last_soak_ms: soak,
        }
    }
}

/// Parses a node count such as `3`, or a percentage such as `10%`.
fn wave(text: &str) -> Result<wire::RolloutWave, String> {
    use wire::rollout_wave::Size;
    let (number, size): (_, fn(u32) -> Size) = match text.strip_suffix('%') {
        Some(number) => (number, Size::Percent),
        None => (text, Size::Nodes),
    };
    match number.parse() {
        Ok(number @ 1..) if !text.ends_with('%') || number <= 100 => Ok(wire::RolloutWave {
            size: Some(size(number)),
        }),
        _ => Err("expected a number of nodes, or a percentage such as 10%".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wave_is_a_node_count_or_a_percentage() {
        use wire::rollout_wave::Size;
        let size = |text| wave(text).ok().and_then(|wave| wave.size);
        assert_eq!(size("3"), Some(Size::Nodes(3)));
        assert_eq!(size("100%"), Some(Size::Percent(100)));
        for bad in ["0", "0%", "101%", "%", "", "-1", "a"] {
            assert_eq!(size(bad), None, "{bad}");
        }
    }
}

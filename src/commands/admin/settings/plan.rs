//! The flags that define the waves of a rollout, shared by `settings set` and `rollout start`.

use std::time::Duration;

use catena_proto::wire;

/// In which steps settings reach the nodes.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RolloutPlan {
    /// How many nodes have them after each wave; at last all [default: 1,10%,50%]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = wave)]
    waves: Vec<wire::RolloutWave>,
    /// How long each wave has to do well, the last one too [default: 2m, and 10m for the last one]
    #[arg(long, value_name = "TIME", value_parser = crate::cli::arguments::duration)]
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

/// `3` nodes, or `10%` of them.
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
        _ => Err("a wave is a number of nodes, or a part of them such as 10%".to_owned()),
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

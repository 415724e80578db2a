//! The enumeration of short simulation scripts, for exhaustive searches.

/// Returns every sequence of `length` steps. `#` in a step becomes its position in the sequence.
pub(crate) fn sequences(steps: &[&str], length: u32) -> impl Iterator<Item = String> {
    (0..steps.len().pow(length)).map(move |number| {
        let chosen = (0..length).map(|at| {
            let step = steps[number / steps.len().pow(at) % steps.len()];
            step.replace('#', &at.to_string())
        });
        chosen.collect()
    })
}

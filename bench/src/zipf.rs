//! The Zipf distribution with YCSB's constant.

use catena_proto::rng::Rng;

/// The exponent of the distribution: rank `i`, counted from 1, has a weight of `i^-THETA`.
const THETA: f64 = 0.99;
/// Riemann's zeta function at [`THETA`], the constant term of the approximation in [`zeta`].
const RIEMANN_ZETA: f64 = -99.423_512_977_7;
/// The largest count whose weights are summed. Above it, the approximation has ten correct digits.
const SUMMED_COUNT_MAX: u64 = 100;

/// Samples ranks from a Zipf distribution in constant time, as YCSB does, after Gray et al.,
/// "Quickly generating billion-record synthetic databases" (SIGMOD 1994).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Zipf {
    count: u64,
    eta: f64,
    zeta: f64,
}

impl Zipf {
    /// Creates a distribution over `count` ranks, at least one, in constant time.
    pub(crate) fn new(count: u64) -> Self {
        let (first_two, zeta) = (zeta(2), zeta(count));
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - THETA)) / (1.0 - first_two / zeta);
        Self { count, eta, zeta }
    }

    /// Returns the number of ranks.
    pub(crate) const fn count(&self) -> u64 {
        self.count
    }

    /// Returns a random rank below the count; 0 is the most frequent.
    pub(crate) fn rank(&self, rng: &mut Rng) -> u64 {
        // Uniform in [0, 1), from the 53 bits that an `f64` holds exactly.
        let u = (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
        let scaled = u * self.zeta;
        if scaled < 1.0 || self.count < 2 {
            return 0;
        }
        if scaled < 1.0 + 0.5f64.powf(THETA) {
            return 1;
        }
        let fraction = (self.eta * u - self.eta + 1.0).powf(1.0 / (1.0 - THETA));
        ((self.count as f64 * fraction) as u64).min(self.count - 1)
    }
}

/// Returns the total weight of `count` ranks, by the Euler–Maclaurin formula if there are many.
fn zeta(count: u64) -> f64 {
    if count <= SUMMED_COUNT_MAX {
        return (1..=count).map(|rank| (rank as f64).powf(-THETA)).sum();
    }
    let n = count as f64;
    RIEMANN_ZETA + n.powf(-THETA) * (n / (1.0 - THETA) + 0.5 - THETA / (12.0 * n))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_total_weight_equals_the_sum_and_ycsbs_constant() {
        for count in [1, 100, 101, 50_000_u32] {
            let sum: f64 = (1..=count).map(|rank| f64::from(rank).powf(-THETA)).sum();
            assert!((zeta(count.into()) - sum).abs() < 1e-9, "{count}");
        }
        assert!((zeta(10_000_000_000) - 26.469_028_201_783).abs() < 1e-8);
    }

    #[test]
    fn zipf_prefers_few_keys_and_stays_in_bounds() {
        for count in [1, 2, 3, 1_000] {
            let zipf = Zipf::new(count);
            let mut rng = Rng::new(7);
            let ranks: Vec<u64> = (0..20_000).map(|_| zipf.rank(&mut rng)).collect();
            assert!(ranks.iter().all(|rank| *rank < count), "{count}");
            let first = ranks.iter().filter(|rank| **rank == 0).count() as f64 / 20_000.0;
            let expected = 1.0 / zipf.zeta;
            assert!(
                (first / expected - 1.0).abs() < 0.1,
                "{first} instead of {expected}"
            );
        }
    }
}

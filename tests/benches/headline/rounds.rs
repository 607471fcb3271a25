//! The number of rounds, and the order within each.

/// The part of a number of rounds or seconds that `HEADLINE_PERCENT` leaves, at least 1.
pub(super) fn scaled(usual: usize) -> usize {
    let percent = std::env::var("HEADLINE_PERCENT").map_or(100, |text| {
        let number = text.parse();
        number.unwrap_or_else(|_| panic!("HEADLINE_PERCENT is {text:?}, expected a whole number"))
    });
    (usual * percent).div_ceil(100).max(1)
}

/// The indexes of the candidates in the order of a round. Each round begins with another one, since the speed of a shared
/// machine may change at the pace of the rounds.
pub(super) fn turns(round: usize, candidates: usize) -> impl Iterator<Item = usize> {
    (0..candidates).map(move |step| (round + step) % candidates)
}

//! Words an estimate of the time left.

/// Rounds down to one unit, such as `about 3 min`.
pub(super) fn about(seconds: u64) -> String {
    match seconds {
        ..120 => format!("about {seconds} s"),
        120..7_200 => format!("about {} min", seconds / 60),
        _ => format!("about {} h", seconds / 3_600),
    }
}

//! A value of a hybrid logical clock, after Kulkarni, Demirbas, Madeppa, Avva and Leone, "Logical Physical Clocks"
//! (2014).
//!
//! ```text
//! bit 63                                   16 15             0
//!     +--------------------------------------+---------------+
//!     | wall milliseconds since 1970         | logical       |
//!     +--------------------------------------+---------------+
//! 1_700_000_000_000 ms, logical 3  =  0x018b_cfe5_6800_0003
//! ```
//!
//! A logical part that overflows carries into the milliseconds, which is harmless: the value still increases, and the
//! wall clock catches up. 48 bits of milliseconds last until the year 10889.

use std::{fmt, ops::Add};

const LOGICAL_BITS: u32 = 16;

/// A hybrid logical clock value. The field is its encoding, which has the same order. All arithmetic saturates.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Hlc(pub u64);

impl Hlc {
    /// Less than every value that a clock issues.
    pub const MIN: Hlc = Hlc(0);
    /// Greater than every value that a clock issues.
    pub const MAX: Hlc = Hlc(u64::MAX);

    /// The smallest value whose wall part is `ms` milliseconds since the Unix epoch.
    #[inline]
    pub const fn from_ms(ms: u64) -> Hlc {
        Hlc(ms.saturating_mul(1 << LOGICAL_BITS) >> LOGICAL_BITS << LOGICAL_BITS)
    }

    /// The wall part, in milliseconds since the Unix epoch.
    #[inline]
    pub const fn ms(self) -> u64 {
        self.0 >> LOGICAL_BITS
    }

    /// The count that orders the values of one millisecond.
    #[inline]
    pub const fn logical(self) -> u16 {
        self.0 as u16
    }

    /// The value `ms` milliseconds later.
    #[must_use]
    pub fn after_ms(self, ms: u64) -> Hlc {
        self + Hlc::from_ms(ms).0
    }

    /// The smallest greater value.
    #[inline]
    #[must_use]
    pub fn next(self) -> Hlc {
        self + 1
    }

    /// The greatest smaller value.
    #[inline]
    #[must_use]
    pub const fn previous(self) -> Hlc {
        Hlc(self.0.saturating_sub(1))
    }
}

/// Adds to the logical part.
impl Add<u64> for Hlc {
    type Output = Hlc;

    #[inline]
    fn add(self, count: u64) -> Hlc {
        Hlc(self.0.saturating_add(count))
    }
}

impl fmt::Debug for Hlc {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.ms(), self.logical())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_the_one_drawn_above() {
        let hlc = Hlc::from_ms(1_700_000_000_000) + 3;
        assert_eq!(hlc, Hlc(0x018b_cfe5_6800_0003));
        assert_eq!((hlc.ms(), hlc.logical()), (1_700_000_000_000, 3));
    }

    #[test]
    fn arithmetic_saturates() {
        assert_eq!(Hlc::from_ms(u64::MAX), Hlc(u64::MAX << 16));
        assert_eq!((Hlc::MAX.next(), Hlc::MIN.previous()), (Hlc::MAX, Hlc::MIN));
        assert_eq!(Hlc::from_ms(1).after_ms(u64::MAX), Hlc::MAX);
    }
}

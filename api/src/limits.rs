//! How much a VM's device may do.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// The largest number a limit may be: far beyond any device, and exact in every JSON reader.
pub const LIMIT_MAX: u64 = 1 << 50;

/// Token-bucket rate limits. An omitted rate is unlimited. Burst allowance accumulates at the
/// configured rate while the device is idle. Each value is 1 to 2^50.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RateLimits {
    /// Bytes per second. For disks, reads and writes are counted together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<u64>,
    /// Burst size in bytes. Requires `bytes_per_second` and defaults to that value. A larger
    /// request is admitted after an idle period and delays the next request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_burst: Option<u64>,
    /// Disk requests (IOPS) or network frames per second. An offloaded segment counts as one frame.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_per_second: Option<u64>,
    /// Burst size in operations. Requires `operations_per_second` and defaults to that value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operations_burst: Option<u64>,
}

impl RateLimits {
    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// These, but no more than one of so many equal `parts` of `whole`; never less than 1.
    pub fn within(&self, whole: &Self, parts: u64) -> Self {
        let lower = |own: Option<u64>, all: Option<u64>| {
            own.into_iter()
                .chain(all.map(|all| (all / parts.max(1)).max(1)))
                .min()
        };
        let both = |(rate, burst): (Option<u64>, Option<u64>),
                    (all_rate, all_burst): (Option<u64>, Option<u64>)| {
            (
                lower(rate, all_rate),
                burst
                    .or(all_burst)
                    .and(lower(burst.or(rate), all_burst.or(all_rate))),
            )
        };
        let (bytes_per_second, bytes_burst) = both(
            (self.bytes_per_second, self.bytes_burst),
            (whole.bytes_per_second, whole.bytes_burst),
        );
        let (operations_per_second, operations_burst) = both(
            (self.operations_per_second, self.operations_burst),
            (whole.operations_per_second, whole.operations_burst),
        );
        Self {
            bytes_per_second,
            bytes_burst,
            operations_per_second,
            operations_burst,
        }
    }

    /// What is wrong with them, if anything is.
    pub fn fault(&self) -> Option<LimitFault> {
        let numbers = [
            ("bytes_per_second", self.bytes_per_second),
            ("bytes_burst", self.bytes_burst),
            ("operations_per_second", self.operations_per_second),
            ("operations_burst", self.operations_burst),
        ];
        let wrong = |value: &u64| !(1..=LIMIT_MAX).contains(value);
        for (field, number) in numbers {
            if let Some(value) = number.filter(wrong) {
                return Some(LimitFault::Number { field, value });
            }
        }
        if self.bytes_per_second.is_none() && self.bytes_burst.is_some() {
            return Some(LimitFault::BurstAlone { of: "bytes" });
        }
        if self.operations_per_second.is_none() && self.operations_burst.is_some() {
            return Some(LimitFault::BurstAlone { of: "operations" });
        }
        None
    }
}

/// Why limits make no sense.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LimitFault {
    /// Nothing would get through, or nobody could count it.
    #[error("{field} is {value}; it must be between 1 and {LIMIT_MAX}, or absent")]
    Number {
        /// Which field.
        field: &'static str,
        /// As asked.
        value: u64,
    },
    /// It would never be saved up.
    #[error("{of}_burst requires {of}_per_second")]
    BurstAlone {
        /// Of what.
        of: &'static str,
    },
}

/// NIC rate limits. Directions are from the guest's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct NicLimits {
    /// Inbound limits. Excess traffic is queued on the host and dropped when the queue is full.
    #[serde(skip_serializing_if = "RateLimits::is_empty")]
    pub receive: RateLimits,
    /// Outbound limits.
    #[serde(skip_serializing_if = "RateLimits::is_empty")]
    pub transmit: RateLimits,
}

impl NicLimits {
    /// Whether nothing is limited.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(json: &str) -> Option<String> {
        let limits: RateLimits = serde_json::from_str(json).unwrap();
        limits.fault().map(|fault| fault.to_string())
    }

    #[test]
    fn limits_that_make_no_sense_are_known() {
        assert_eq!(fault("{}"), None);
        let all = r#"{"bytes_per_second":1,"bytes_burst":1,"operations_per_second":1125899906842624,"operations_burst":1}"#;
        assert_eq!(fault(all), None);
        assert_eq!(
            fault(r#"{"operations_per_second":0}"#).unwrap(),
            "operations_per_second is 0; it must be between 1 and 1125899906842624, or absent"
        );
        assert!(fault(r#"{"bytes_per_second":5,"bytes_burst":18446744073709551615}"#).is_some());
        assert_eq!(
            fault(r#"{"bytes_burst":5,"operations_per_second":5}"#).unwrap(),
            "bytes_burst requires bytes_per_second"
        );
        assert_eq!(
            fault(r#"{"operations_burst":5}"#).unwrap(),
            "operations_burst requires operations_per_second"
        );
    }

    #[test]
    fn unknown_fields_and_numbers_that_are_none_are_refused() {
        for bad in [
            r#"{"iops":5}"#,
            r#"{"bytes_per_second":-1}"#,
            r#"{"bytes_per_second":1.5}"#,
            r#"{"bytes_per_second":18446744073709551616}"#,
        ] {
            assert!(serde_json::from_str::<RateLimits>(bad).is_err(), "{bad}");
        }
        assert!(serde_json::from_str::<NicLimits>(r#"{"sent":{}}"#).is_err());
    }

    #[test]
    fn what_is_not_limited_is_not_said() {
        let mut limits = NicLimits::default();
        assert_eq!(serde_json::to_string(&limits).unwrap(), "{}");
        limits.transmit.operations_per_second = Some(9);
        let json = serde_json::to_string(&limits).unwrap();
        assert_eq!(json, r#"{"transmit":{"operations_per_second":9}}"#);
        assert_eq!(serde_json::from_str::<NicLimits>(&json).unwrap(), limits);
    }

    #[test]
    fn a_share_is_within_its_own_limits_and_its_part_of_the_whole() {
        let bytes = |bytes_per_second, bytes_burst| RateLimits {
            bytes_per_second,
            bytes_burst,
            ..RateLimits::default()
        };
        let (own, none) = (bytes(Some(10), Some(500)), RateLimits::default());
        assert_eq!(own.within(&none, 4), own);
        assert_eq!(
            own.within(&bytes(Some(100), None), 4),
            bytes(Some(10), Some(25))
        );
        assert_eq!(none.within(&own, 20), bytes(Some(1), Some(25)));
    }
}

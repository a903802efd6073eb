//! The period in which a certificate is valid (RFC 5280, section 4.1.2.5).

use logmill_model::Timestamp;
use rustls::pki_types::CertificateDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReader, BERReaderSeq, Tag};

/// The longest time before expiry at which a certificate counts as expiring soon, in milliseconds:
/// 14 days.
const NOTICE_MS_MAX: u64 = 14 * 86_400_000;

/// The first and the last time at which clients accept a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Validity {
    not_before: Timestamp,
    pub(crate) not_after: Timestamp,
}

impl Validity {
    /// The period in which both the leaf of a chain and its issuer are valid. Further certificates do not
    /// count: bundles often end with an expired cross-signature, which clients do not need.
    pub(crate) fn from_chain(chain: &[CertificateDer<'_>]) -> ASN1Result<Self> {
        let mut common = Self { not_before: Timestamp::ZERO, not_after: Timestamp(u64::MAX) };
        for certificate in chain.iter().take(2) {
            let own = Self::from_der(certificate)?;
            common.not_before = common.not_before.max(own.not_before);
            common.not_after = common.not_after.min(own.not_after);
        }
        Ok(common)
    }

    /// Reads the validity of a DER-encoded X.509 certificate.
    fn from_der(certificate: &[u8]) -> ASN1Result<Self> {
        yasna::parse_der(certificate, |reader| {
            reader.read_sequence(|parts| {
                let validity = parts.next().read_sequence(Self::find)?;
                skip_rest(parts)?;
                Ok(validity)
            })
        })
    }

    /// Finds the validity among the fields of a `TBSCertificate`.
    fn find(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<Self> {
        fields.read_optional(|version| {
            version.read_tagged(Tag::context(0), |number| number.read_der())
        })?;
        for _skipped in ["serialNumber", "signature", "issuer"] {
            fields.next().read_der()?;
        }
        let validity = fields.next().read_sequence(|times| {
            Ok(Self { not_before: read_time(times.next())?, not_after: read_time(times.next())? })
        })?;
        skip_rest(fields)?;
        Ok(validity)
    }

    /// Why clients reject the certificate at `now`, as the end of a sentence such as "expired at
    /// ...". `None` if the certificate is valid.
    pub(crate) fn problem(self, now: Timestamp) -> Option<String> {
        if now > self.not_after {
            Some(format!("expired at {}", self.not_after.to_rfc3339()))
        } else if now < self.not_before {
            Some(format!("is not valid until {}", self.not_before.to_rfc3339()))
        } else {
            None
        }
    }

    /// Whether the certificate's renewal is overdue: less than 14 days and less than a fifth of its
    /// lifetime remain. Tools such as certbot renew with a third of the lifetime left.
    pub(crate) fn expires_soon(self, now: Timestamp) -> bool {
        let lifetime_ms = self.not_before.ms_until(self.not_after);
        now.ms_until(self.not_after) < NOTICE_MS_MAX.min(lifetime_ms / 5)
    }
}

fn read_time(reader: BERReader<'_, '_>) -> ASN1Result<Timestamp> {
    let seconds = if reader.lookahead_tag()? == TAG_UTCTIME {
        reader.read_utctime()?.datetime().unix_timestamp()
    } else {
        reader.read_generalized_time()?.datetime().unix_timestamp()
    };
    Ok(Timestamp(u64::try_from(seconds).unwrap_or(0) * 1000))
}

fn skip_rest(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(|field| field.read_der())?.is_some() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    #[test]
    fn both_encodings_of_a_time_are_read() {
        let mut parameters = CertificateParams::default();
        parameters.not_before = date_time_ymd(2020, 2, 3);
        parameters.not_after = date_time_ymd(2060, 4, 5);
        let certificate = parameters.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let validity = Validity::from_der(certificate.der()).unwrap();
        let early = validity.problem(Timestamp::ZERO).unwrap();
        assert_eq!(early, "is not valid until 2020-02-03T00:00:00Z");
        assert_eq!(validity.problem(validity.not_after), None);
        let late = validity.problem(Timestamp(u64::MAX)).unwrap();
        assert_eq!(late, "expired at 2060-04-05T00:00:00Z");
    }

    #[test]
    fn a_chain_expires_with_its_leaf_or_the_issuer_of_that() {
        for years in [[2030, 2040, 2020], [2040, 2030, 2020]] {
            let chain = years.map(|year| {
                let mut parameters = CertificateParams::default();
                parameters.not_after = date_time_ymd(year, 1, 1);
                parameters.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
            });
            let end = Validity::from_chain(&chain).unwrap().not_after;
            assert_eq!(end.to_rfc3339(), "2030-01-01T00:00:00Z");
        }
    }

    #[test]
    fn a_certificate_expires_soon_in_its_last_fifth_or_its_last_two_weeks() {
        let day = |number: u64| Timestamp(number * 86_400_000);
        for (days, today, is_soon) in [(90, 75, false), (90, 77, true), (6, 4, false), (6, 5, true)]
        {
            let validity = Validity { not_before: day(0), not_after: day(days) };
            assert_eq!(validity.expires_soon(day(today)), is_soon, "day {today} of {days}");
        }
    }
}

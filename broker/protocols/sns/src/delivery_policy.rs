//! The [delivery
//! policies](https://docs.aws.amazon.com/sns/latest/dg/sns-message-delivery-retries.html) of SNS
//! topics and HTTP subscriptions. They set the retries, the rate limit and the content type of
//! requests, and are converted to the settings of each subscription's webhook.

use std::num::NonZeroU32;

use logmill_model::{Backoff, DeploymentSpec};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use serde_with::skip_serializing_none;

use crate::Error;

/// The name of the attribute, for error messages.
const NAME: &str = "DeliveryPolicy";
/// The longest delay before a retry that a policy may set, in seconds.
const DELAY_SECONDS_MAX: u32 = 3600;
/// The highest `numRetries` that a policy may set.
const RETRIES_MAX: u32 = 100;
/// The `Content-Type` of requests unless a policy sets another.
const DEFAULT_CONTENT_TYPE: &str = "text/plain; charset=UTF-8";

/// The attribute `DeliveryPolicy` of a topic, which has the defaults for its HTTP subscriptions.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct TopicDelivery {
    http: Defaults,
}

/// The object `http` in a topic's delivery policy: the values for HTTP subscriptions that set none
/// of their own.
#[skip_serializing_none]
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Defaults {
    default_healthy_retry_policy: Option<Retry>,
    /// Whether the delivery policies of the subscriptions are ignored.
    disable_subscription_overrides: bool,
    default_throttle_policy: Option<Throttle>,
    default_request_policy: Option<RequestPolicy>,
}

/// The attribute `DeliveryPolicy` of an HTTP subscription.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Delivery {
    healthy_retry_policy: Option<Retry>,
    /// A deprecated field that AWS no longer applies. A policy that sets it is rejected.
    sickly_retry_policy: Option<Retry>,
    throttle_policy: Option<Throttle>,
    request_policy: Option<RequestPolicy>,
    /// A deprecated field that AWS no longer applies. A policy that sets it to true is rejected.
    guaranteed: bool,
}

/// The retry policy in a delivery policy. Absent fields have the defaults of AWS.
///
/// Retries have four phases: without a delay, with the minimum delay, with a delay that rises to
/// the maximum, and with the maximum delay.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Retry {
    /// The minimum delay before a retry, in seconds.
    min_delay_target: Option<u32>,
    /// The maximum delay before a retry, in seconds.
    max_delay_target: Option<u32>,
    /// The number of retries in all phases. Those that the other counts leave over have a rising
    /// delay.
    num_retries: Option<u32>,
    num_max_delay_retries: Option<u32>,
    num_no_delay_retries: Option<u32>,
    num_min_delay_retries: Option<u32>,
    backoff_function: Option<BackoffFunction>,
}

/// The curve along which the delay between retries rises from the minimum to the maximum.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum BackoffFunction {
    Linear,
    Arithmetic,
    Geometric,
    Exponential,
}

/// The rate limit for the requests to one endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Throttle {
    max_receives_per_second: Option<NonZeroU32>,
}

/// The `Content-Type` of the requests to an endpoint.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct RequestPolicy {
    header_content_type: String,
}

impl TopicDelivery {
    /// Parses and validates the JSON of a topic's `DeliveryPolicy`.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let policy: Self = serde_json::from_str(text).map_err(|error| Error::json(NAME, &error))?;
        policy.apply_to(None).check()?;
        Ok(policy)
    }

    pub(crate) fn to_json(&self) -> Value {
        json!(self)
    }

    /// Returns the topic's `EffectiveDeliveryPolicy`: this policy, with AWS's defaults for any
    /// absent retry and request settings.
    pub(crate) fn effective(&self) -> Self {
        let Delivery { healthy_retry_policy, request_policy, .. } = self.apply_to(None);
        let http = Defaults {
            default_healthy_retry_policy: healthy_retry_policy,
            default_request_policy: request_policy,
            ..self.http.clone()
        };
        Self { http }
    }

    /// Returns the effective policy of a subscription whose own policy is `own`. Each part comes
    /// from that policy, or else from the topic's policy, or else from AWS's defaults.
    pub(crate) fn apply_to(&self, own: Option<&Delivery>) -> Delivery {
        let defaults = &self.http;
        let own = match own {
            Some(own) if !defaults.disable_subscription_overrides => own.clone(),
            _ => Delivery::default(),
        };
        let retry = own.healthy_retry_policy.or(defaults.default_healthy_retry_policy);
        let request = own.request_policy.or_else(|| defaults.default_request_policy.clone());
        let text = || RequestPolicy { header_content_type: DEFAULT_CONTENT_TYPE.to_owned() };
        Delivery {
            healthy_retry_policy: Some(retry.unwrap_or_default().with_defaults()),
            throttle_policy: own.throttle_policy.or(defaults.default_throttle_policy),
            request_policy: Some(request.unwrap_or_else(text)),
            ..Delivery::default()
        }
    }
}

impl Delivery {
    /// Parses and validates the JSON of a subscription's `DeliveryPolicy`.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        let policy: Self = serde_json::from_str(text).map_err(|error| Error::json(NAME, &error))?;
        policy.check()?;
        Ok(policy)
    }

    pub(crate) fn to_json(&self) -> Value {
        json!(self)
    }

    /// Rejects deprecated fields, an invalid content type, and an invalid retry policy.
    fn check(&self) -> Result<(), Error> {
        if self.guaranteed || self.sickly_retry_policy.is_some() {
            return Err(Error::parameter(
                NAME,
                "guaranteed and sicklyRetryPolicy are not supported",
            ));
        }
        let content_type = self.content_type();
        let is_printable = content_type.bytes().all(|byte| (b' '..=b'~').contains(&byte));
        if !is_printable || !content_type.contains('/') || content_type.len() > 256 {
            return Err(Error::parameter(NAME, "headerContentType must be a media type"));
        }
        self.retries().map(drop)
    }

    /// Returns the maximum number of attempts, including the first, and the delays between them.
    /// Fails if the retry policy is invalid.
    pub(crate) fn retries(&self) -> Result<(u32, Backoff), Error> {
        let delays = self.healthy_retry_policy.unwrap_or_default().delays_ms()?;
        let attempts = u32::try_from(delays.len() + 1).unwrap_or(1);
        Ok((attempts, if delays.is_empty() { Backoff::SHORT } else { Backoff::List(delays) }))
    }

    /// Returns this policy, changed to describe the webhook with these `settings` wherever the two
    /// differ.
    pub(crate) fn with_webhook(mut self, settings: &DeploymentSpec) -> Self {
        if let Some(actual) = settings.delivery()
            && self.retries().ok() != Some((actual.max_attempts, actual.backoff.clone()))
        {
            self.healthy_retry_policy = Some(Retry::nearest(actual.max_attempts, &actual.backoff));
        }

        let rate = settings.http_limits().rate.map(logmill_model::Rate::whole_per_second);
        if rate != self.requests_per_second() {
            self.throttle_policy = rate.map(|max| Throttle { max_receives_per_second: Some(max) });
        }

        let mut headers = settings.webhook().into_iter().flat_map(|target| &target.headers);
        self.request_policy = headers
            .find(|(name, _)| name == "content-type")
            .map(|(_, value)| RequestPolicy { header_content_type: value.clone() });
        self
    }

    pub(crate) fn requests_per_second(&self) -> Option<NonZeroU32> {
        self.throttle_policy?.max_receives_per_second
    }

    pub(crate) fn content_type(&self) -> &str {
        self.request_policy
            .as_ref()
            .map_or(DEFAULT_CONTENT_TYPE, |policy| policy.header_content_type.as_str())
    }
}

impl Retry {
    /// Approximates the retries of a webhook by their number and the range of their delays.
    fn nearest(max_attempts: u32, backoff: &Backoff) -> Self {
        let (min_ms, max_ms, function) = match backoff {
            Backoff::Fixed(ms) => (*ms, *ms, BackoffFunction::Linear),
            Backoff::Exponential { first_ms, max_ms } => {
                (*first_ms, *max_ms, BackoffFunction::Exponential)
            }
            Backoff::List(waits) => (
                waits.iter().copied().min().unwrap_or(0),
                waits.iter().copied().max().unwrap_or(0),
                BackoffFunction::Linear,
            ),
        };
        let seconds = |ms: u64| u32::try_from(ms.div_ceil(1000)).ok();
        let retry = Self {
            min_delay_target: seconds(min_ms),
            max_delay_target: seconds(max_ms),
            num_retries: Some(max_attempts.saturating_sub(1)),
            backoff_function: Some(function),
            ..Self::default()
        };
        retry.with_defaults()
    }

    /// Fills in the absent fields with the defaults of AWS: three retries, 20 seconds apart.
    fn with_defaults(self) -> Self {
        Self {
            min_delay_target: self.min_delay_target.or(Some(20)),
            max_delay_target: self.max_delay_target.or(Some(20)),
            num_retries: self.num_retries.or(Some(3)),
            num_max_delay_retries: self.num_max_delay_retries.or(Some(0)),
            num_no_delay_retries: self.num_no_delay_retries.or(Some(0)),
            num_min_delay_retries: self.num_min_delay_retries.or(Some(0)),
            backoff_function: self.backoff_function.or(Some(BackoffFunction::Linear)),
        }
    }

    /// Returns the delay before each retry, in milliseconds. Fails if the delays or the counts are
    /// out of range.
    fn delays_ms(self) -> Result<Vec<u64>, Error> {
        let all = self.with_defaults();
        let min = all.min_delay_target.unwrap_or_default();
        let max = all.max_delay_target.unwrap_or_default();
        if min == 0 || min > max || max > DELAY_SECONDS_MAX {
            let reason = format!(
                "the delays must be between 1 and {DELAY_SECONDS_MAX} seconds with the minimum first, got {min} and {max}"
            );
            return Err(Error::parameter(NAME, reason));
        }

        let total = all.num_retries.unwrap_or_default();
        let immediate = all.num_no_delay_retries.unwrap_or_default();
        let at_min = all.num_min_delay_retries.unwrap_or_default();
        let at_max = all.num_max_delay_retries.unwrap_or_default();
        let constant = immediate.saturating_add(at_min).saturating_add(at_max);
        if total < constant || total > RETRIES_MAX {
            let reason = format!(
                "numRetries must be at least the sum of its phases and at most {RETRIES_MAX}, got {total}"
            );
            return Err(Error::parameter(NAME, reason));
        }
        let rising = total - constant;

        let function = all.backoff_function.unwrap_or(BackoffFunction::Linear);
        let phase = |count: u32, seconds: u32| (0..count).map(move |_| f64::from(seconds));
        let rising =
            (0..rising).map(|step| function.at(step, rising, f64::from(min), f64::from(max)));
        let seconds =
            phase(immediate, 0).chain(phase(at_min, min)).chain(rising).chain(phase(at_max, max));
        Ok(seconds.map(|seconds| (seconds * 1000.0).round() as u64).collect())
    }
}

impl BackoffFunction {
    /// Returns the value number `step`, counted from 0, of `steps` values that rise from `min` to
    /// `max` along this curve. AWS documents only the shapes of the curves, and no formulas.
    fn at(self, step: u32, steps: u32, min: f64, max: f64) -> f64 {
        let step = f64::from(step);
        let last = f64::from(steps.max(2) - 1);
        match self {
            Self::Linear => min + (max - min) * step / last,
            Self::Arithmetic => min + (max - min) * (step / last).powi(2),
            Self::Geometric => min * (max / min).powf(step / last),
            Self::Exponential => min + (max - min) * (step.exp2() - 1.0) / (last.exp2() - 1.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_phases_of_a_policy_become_a_backoff() {
        let retry = json!({"minDelayTarget": 1, "maxDelayTarget": 5, "numRetries": 6, "numNoDelayRetries": 1, "numMinDelayRetries": 1, "numMaxDelayRetries": 1});
        let policy = Delivery::parse(&json!({"healthyRetryPolicy": retry}).to_string()).unwrap();
        assert_eq!(
            policy.retries().unwrap(),
            (7, Backoff::List(vec![0, 1000, 1000, 3000, 5000, 5000]))
        );
        let default = TopicDelivery::default().apply_to(None);
        assert_eq!(default.retries().unwrap(), (4, Backoff::List(vec![20_000; 3])));
    }

    #[test]
    fn a_subscription_overrides_its_topic_unless_that_is_disabled() {
        let own =
            Delivery::parse(r#"{"requestPolicy": {"headerContentType": "text/csv"}}"#).unwrap();
        assert_eq!(TopicDelivery::default().apply_to(Some(&own)).content_type(), "text/csv");
        let strict =
            TopicDelivery::parse(r#"{"http": {"disableSubscriptionOverrides": true}}"#).unwrap();
        assert_eq!(strict.apply_to(Some(&own)).content_type(), DEFAULT_CONTENT_TYPE);
    }

    #[test]
    fn an_invalid_or_unsupported_policy_is_rejected() {
        for bad in [
            r#"{"guaranteed": true}"#,
            r#"{"other": 1}"#,
            r#"{"healthyRetryPolicy": {"numRetries": 101}}"#,
            r#"{"healthyRetryPolicy": {"numNoDelayRetries": 4}}"#,
            r#"{"healthyRetryPolicy": {"minDelayTarget": 21}}"#,
            r#"{"throttlePolicy": {"maxReceivesPerSecond": 0}}"#,
            r#"{"requestPolicy": {"headerContentType": "a/b\r\nc: d"}}"#,
        ] {
            assert!(Delivery::parse(bad).is_err(), "{bad}");
        }
    }
}

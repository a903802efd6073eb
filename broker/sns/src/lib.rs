//! The API of Amazon SNS on the service layer of Logmill.

#![forbid(unsafe_code)]

//! AMQP 0-9-1 on the service layer of Logmill.

#![forbid(unsafe_code)]

//! Describes the cause of a transport error in a few words. The messages of tonic, hyper and rustls either repeat the
//! cause several times or omit it.

use std::error::Error;
use std::io::{self, ErrorKind};

use unibus_proto::reason::phrase::UNKNOWN_AUTHORITY;

use crate::error::Situation;

/// The description of a node's certificate that is expired or not yet valid by this machine's clock.
const CERTIFICATE_TIME_ERROR_TEXT: &str = "its certificate is expired or not yet valid by this machine's clock";

const NO_TLS_TEXT: &str = "the server at this address does not speak TLS; is it the client port of a node?";

/// Parts of the libraries' error messages for a closed connection. Only a part is matched, because rustls appends a
/// link to its manual.
const CLOSED_CONNECTION_TEXTS: [&str; 3] = ["broken pipe", "connection closed", "peer closed connection"];

/// Returns a short description of the root cause in an error's chain of sources.
pub(crate) fn describe_cause(error: &(dyn Error + 'static)) -> String {
    let chain = || std::iter::successors(Some(error), |link: &&(dyn Error + 'static)| (*link).source());
    let known = chain().filter_map(|link| link.downcast_ref::<io::Error>()).find_map(|io| describe_io_error(io.kind()));
    if let Some(words) = known {
        return words.into();
    }
    let deepest = chain().last().map(ToString::to_string).unwrap_or_default();
    match deepest.as_str() {
        text if text.contains("UnknownIssuer") || text.contains("BadSignature") => UNKNOWN_AUTHORITY.into(),
        text if text.contains("certificate expired") || text.contains("certificate not valid yet") => {
            CERTIFICATE_TIME_ERROR_TEXT.into()
        }
        text if text.contains("InvalidContentType") => NO_TLS_TEXT.into(),
        text if text.contains("deadline has elapsed") => "no answer in time".into(),
        text if CLOSED_CONNECTION_TEXTS.iter().any(|gone| text.contains(gone)) => "the node is gone".into(),
        text => without_os_error_number(text).into(),
    }
}

/// Returns the [`Situation`] for a description that [`describe_cause`] has returned.
pub(crate) fn situation_of_cause(cause: &str) -> Situation {
    match cause {
        CERTIFICATE_TIME_ERROR_TEXT => Situation::WrongTime,
        UNKNOWN_AUTHORITY | NO_TLS_TEXT => Situation::OtherServer,
        _ => Situation::Plain,
    }
}

fn describe_io_error(kind: ErrorKind) -> Option<&'static str> {
    Some(match kind {
        ErrorKind::ConnectionRefused => "connection refused",
        ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted => "connection reset",
        ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => "the node is gone",
        ErrorKind::TimedOut => "no answer in time",
        ErrorKind::HostUnreachable => "no route to the host",
        ErrorKind::NetworkUnreachable => "no route to its network",
        _ => return None,
    })
}

/// Removes the suffix `(os error N)` from an error message.
fn without_os_error_number(text: &str) -> &str {
    text.find(" (os error ").map_or(text, |at| &text[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Outer(Box<dyn Error + Send + Sync>);

    impl std::fmt::Display for Outer {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("transport error")
        }
    }

    impl Error for Outer {
        fn source(&self) -> Option<&(dyn Error + 'static)> {
            Some(&*self.0)
        }
    }

    fn of(inner: impl Into<Box<dyn Error + Send + Sync>>) -> String {
        describe_cause(&Outer(Box::new(Outer(inner.into()))))
    }

    #[test]
    fn the_deepest_cause_is_told_once_and_in_words() {
        assert_eq!(of(io::Error::from_raw_os_error(111)), "connection refused");
        assert_eq!(of(io::Error::from(ErrorKind::UnexpectedEof)), "the node is gone");
        assert_eq!(
            of("failed to lookup address: Name or service not known"),
            "failed to lookup address: Name or service not known"
        );
        assert_eq!(of("stream closed because of a broken pipe"), "the node is gone");
        assert_eq!(of("peer closed connection without sending TLS close_notify: https://..."), "the node is gone");
        assert_eq!(of("some error (os error 7)"), "some error");
        assert!(of("received corrupt message of type InvalidContentType").contains("TLS"));
        assert!(of("invalid peer certificate: UnknownIssuer").contains("certificate authority"));
    }

    #[test]
    fn a_clock_that_is_off_is_told_from_another_server() {
        let expired = "invalid peer certificate: certificate expired: verification time 1 (UNIX), but certificate is not valid after 0";
        let early = "invalid peer certificate: certificate not valid yet: verification time 0 (UNIX), but certificate is not valid before 1";
        for text in [expired, early] {
            assert!(of(text).contains("clock"), "{}", of(text));
            assert_eq!(situation_of_cause(&of(text)), Situation::WrongTime);
        }
        assert_eq!(situation_of_cause(&of("invalid peer certificate: UnknownIssuer")), Situation::OtherServer);
        assert_eq!(situation_of_cause(&of("connection refused")), Situation::Plain);
    }
}

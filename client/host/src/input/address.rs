//! Parses and normalizes the host names, IP addresses and ports that users type.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum length of a DNS name, in bytes (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;
/// Maximum length of one label of a DNS name, in bytes.
const LABEL_BYTES_MAX: usize = 63;

/// Normalizes a host: a DNS name in lower case, or an IP address without brackets.
///
/// # Errors
/// Fails if `text` is not a single host. The message quotes the value, and says what is wrong and what was expected.
pub fn host(text: &str) -> Result<String, String> {
    let found = text.trim();
    let wrong = |what: &str| Err(format!("found {text:?}, {what}"));
    if found.is_empty() {
        return wrong("expected a DNS name or an IP address");
    }
    if let Some((scheme, rest)) = found.split_once("://") {
        let bare = rest.split(['/', '?']).next().unwrap_or_default();
        let bare = split_port(bare).map_or(bare, |(host, _)| host);
        return wrong(&format!(
            "which is a URL ({scheme}), expected a DNS name or an IP address; write {bare:?} instead"
        ));
    }
    if let Some((user, host)) = found.split_once('@') {
        return wrong(&format!(
            "which includes the user name {user:?}, expected a DNS name or an IP address; write {host:?} instead"
        ));
    }
    if found.contains([',', ';', ' ', '\t', '\n']) {
        return wrong("which is more than one word, expected one DNS name or IP address");
    }
    if found.contains(['/', '*', '\\']) {
        return wrong("expected a DNS name or an IP address, without a path, a network or a pattern");
    }
    let bare = found.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(found);
    if let Ok(address) = bare.parse::<IpAddr>() {
        return check_unicast(address).map_err(|why| format!("found {text:?}, {why}"));
    }
    if let Some((address, zone)) = bare.split_once('%')
        && address.parse::<Ipv6Addr>().is_ok()
    {
        return wrong(&format!(
            "which is valid only on one host, because its suffix {zone:?} names a network interface of that host; \
             use a global IPv6 address, without the % suffix"
        ));
    }
    if let Some((host, port)) = split_port(found) {
        return wrong(&format!(
            "which has a port, expected only the host; write {host:?} here, and give the port {port} separately"
        ));
    }
    if found.contains(':') {
        return wrong("which is not an IPv6 address; expected one such as fd00::1, a DNS name or an IPv4 address");
    }
    check_dns_name(bare.trim_end_matches('.').to_lowercase()).map_err(|why| format!("found {text:?}, {why}"))
}

/// Normalizes `host:port` to the form that is stored and dialled, which has brackets around an IPv6 address.
///
/// # Errors
/// Fails if `text` is not a single `host:port`. The message quotes the value, and says what is wrong and what was
/// expected.
pub fn host_port(text: &str) -> Result<String, String> {
    let found = text.trim();
    let wrong = |what: &str| Err(format!("found {text:?}, {what}"));
    let example = "expected host:port, such as 10.0.0.1:7400";
    if let Some((scheme, rest)) = found.split_once("://") {
        let bare = rest.split(['/', '?']).next().unwrap_or_default();
        return wrong(&format!("which is a URL ({scheme}), expected host:port: {bare:?}"));
    }
    if found.contains([',', ';', ' ', '\t', '\n']) {
        return wrong("which is more than one address, expected one host:port; give each address separately");
    }
    if let Ok(address) = found.parse::<Ipv6Addr>() {
        // The last group may have been meant as the port.
        return match found.rsplit_once(':') {
            Some((host, port)) if host.parse::<Ipv6Addr>().is_ok() && port.parse::<u16>().is_ok() => wrong(&format!(
                "which can be read in two ways, because its last group may be a port: write [{host}]:{port} if you \
                 mean port {port} of {host}, or [{address}]:PORT if all of {address} is the IPv6 address"
            )),
            _ => wrong(&format!("which has no port, expected [{address}]:PORT")),
        };
    }
    let Some((bare, port)) = split_port(found) else { return wrong(example) };
    match port.parse::<u16>() {
        Ok(port @ 1..) => host(bare).map(|host| join(&host, port)),
        _ => wrong(&format!("whose port is {port:?}, {example}")),
    }
}

/// Joins host and port, with brackets around an IPv6 address.
pub fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Splits the result of [`join`] into host and port.
pub fn split(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// Splits `host:port` at the colon before the port, without validating either part. Returns `None` if there is no such
/// colon.
fn split_port(text: &str) -> Option<(&str, &str)> {
    let (host, port) = text.rsplit_once(':')?;
    let is_one = !host.is_empty() && (!host.contains(':') || (host.starts_with('[') && host.ends_with(']')));
    is_one.then_some((host, port))
}

/// Returns an IP address in canonical form. Fails for wildcard, multicast and broadcast addresses, which name no single
/// host.
fn check_unicast(address: IpAddr) -> Result<String, String> {
    let address = address.to_canonical();
    let is_broadcast = address == IpAddr::V4(Ipv4Addr::BROADCAST);
    match address {
        _ if address.is_unspecified() => {
            Err("which is the wildcard address that stands for all addresses of a host, expected a specific \
                     address at which other machines can reach the host"
                .into())
        }
        _ if address.is_multicast() || is_broadcast => {
            Err("which is a multicast or broadcast address, expected the address of one host".into())
        }
        _ => Ok(address.to_string()),
    }
}

fn check_dns_name(name: String) -> Result<String, String> {
    let labels: Vec<&str> = name.split('.').collect();
    let is_number = |label: &&str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_digit());
    if let Some(foreign) = name.chars().find(|c| !c.is_ascii()) {
        return Err(format!(
            "which contains the non-ASCII character {foreign:?}: expected the ASCII form of the name, which begins \
             with xn--, or an IP address"
        ));
    }
    if labels.last().is_some_and(is_number) {
        return match labels.iter().all(is_number) && labels.len() == 4 {
            true if labels.iter().any(|label| label.len() > 1 && label.starts_with('0')) => {
                let octal = labels.iter().map(|label| match label.strip_prefix('0').filter(|rest| !rest.is_empty()) {
                    Some(rest) => u8::from_str_radix(rest, 8).map(|number| number.to_string()).ok(),
                    None => Some((*label).into()),
                });
                let decimal = labels.iter().map(|label| label.trim_start_matches('0'));
                let decimal = decimal.map(|label| if label.is_empty() { "0" } else { label }).collect::<Vec<_>>();
                let octal = octal.collect::<Option<Vec<String>>>().map(|octal| format!(" or {}", octal.join(".")));
                Err(format!(
                    "in which numbers with leading zeros could be decimal or octal; write the address without \
                     leading zeros, as {}{}",
                    decimal.join("."),
                    octal.unwrap_or_default()
                ))
            }
            _ => Err("which is not an IPv4 address, expected four numbers from 0 to 255, or a DNS name".into()),
        };
    }
    let is_good = |label: &&str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    if name.len() > NAME_BYTES_MAX || !labels.iter().all(is_good) {
        return Err("expected a DNS name or an IP address; a DNS name consists of labels separated by dots, and each \
                 label has 1 to 63 letters, digits, hyphens or underscores, with no hyphen at either end"
            .into());
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read_as_people_write_them() {
        for (text, expected) in [
            ("10.0.0.1", "10.0.0.1"),
            (" N1.Example.ORG. ", "n1.example.org"),
            ("[FD00::1]", "fd00::1"),
            ("fd00:0:0::1", "fd00::1"),
            ("::ffff:10.0.0.1", "10.0.0.1"),
            ("my_service", "my_service"),
        ] {
            assert_eq!(host(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn what_is_no_host_is_named() {
        for (text, expected) in [
            ("", "expected a DNS name or an IP address"),
            ("10.0.0.1:7401", "has a port, expected only the host; write \"10.0.0.1\""),
            ("[::1]:7401", "has a port"),
            ("https://n1:7400/x", "a URL (https), expected a DNS name or an IP address; write \"n1\" instead"),
            ("root@10.0.0.1", "includes the user name \"root\""),
            ("a,b", "more than one word"),
            ("10.0.0.0/8", "a network"),
            ("*.example.org", "a pattern"),
            ("0.0.0.0", "all addresses of a host"),
            ("::", "all addresses of a host"),
            ("255.255.255.255", "multicast or broadcast"),
            ("10.0.0.256", "four numbers from 0 to 255"),
            ("10.0.1", "four numbers from 0 to 255"),
            ("010.0.0.1", "without leading zeros, as 10.0.0.1 or 8.0.0.1"),
            ("fe80::1%eth0", "valid only on one host"),
            ("fd00::g", "not an IPv6 address"),
            ("büro.example.org", "non-ASCII character 'ü'"),
            ("db–1", "non-ASCII character '–'"),
            ("-a.example.org", "labels separated by dots"),
            ("a..b", "labels separated by dots"),
        ] {
            let error = host(text).unwrap_err();
            assert!(error.contains(expected) && error.contains(&format!("{text:?}")), "{text}: {error}");
        }
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for (text, expected) in [
            (" n1:7400", "n1:7400"),
            ("N1.example.org:1", "n1.example.org:1"),
            ("[::1]:7400", "[::1]:7400"),
            ("[FD00:0::1]:7400", "[fd00::1]:7400"),
        ] {
            let address = host_port(text);
            assert_eq!(address.as_deref(), Ok(expected), "{text}");
            let address = address.unwrap();
            let (host, port) = split(&address).unwrap();
            assert_eq!(join(host, port), address);
        }
        for (text, expected) in [
            ("https://n1:7400", "a URL (https), expected host:port: \"n1:7400\""),
            ("a:1,b:2", "more than one address"),
            ("n1", "expected host:port"),
            (":7400", "expected host:port"),
            ("n1:", "whose port is \"\""),
            ("n1:0", "whose port is \"0\""),
            ("n1:70000", "whose port is \"70000\""),
            ("fd00::1:7400", "[fd00::1]:7400 if you mean port 7400 of fd00::1, or [fd00::1:7400]:PORT"),
            ("fd00::1:2:3:4:5:6", "two ways"),
            ("::abcd", "no port, expected [::abcd]:PORT"),
            ("10.0.0.256:7400", "four numbers"),
        ] {
            let error = host_port(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}

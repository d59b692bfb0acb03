//! The syntax of the names in certificates and name constraints: domains, mailboxes and URIs.
//!
//! The rules are those of Go's `crypto/x509` and `net/url`, by which etcd refuses a certificate.

use std::net::Ipv6Addr;

/// Whether a name is empty, or has labels of printable characters and no final dot.
pub(super) fn is_valid_domain(name: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|it| it.is_ascii_graphic());
    name.is_empty() || name.split('.').all(is_label)
}

/// Whether a name is valid as the base of a name constraint: a domain, which may begin with a dot.
pub(super) fn is_valid_constraint_domain(name: &str) -> bool {
    name != "."
        && !name.starts_with("..")
        && is_valid_domain(name.strip_prefix('.').unwrap_or(name))
}

/// Splits an email address (RFC 2821 §4.1.2) into its unquoted user and its domain.
pub(super) fn split_email_address(address: &str) -> Option<(String, &str)> {
    let quoted = address.strip_prefix('"');
    let mut rest = quoted.unwrap_or(address).chars();
    let mut user = String::new();
    let is_allowed = |c: char, is_escaped: bool| match quoted {
        Some(_) => c.is_ascii() && !"\0\r\n".contains(c) && (is_escaped || c != '\t'),
        None => is_escaped || c.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~.".contains(c),
    };
    let end = if quoted.is_some() { '"' } else { '@' };

    loop {
        match rest.next()? {
            c if c == end => break,
            '\\' => user.push(rest.next().filter(|c| is_allowed(*c, true))?),
            c if is_allowed(c, false) => user.push(c),
            _ => return None,
        }
    }

    let domain = match quoted {
        Some(_) => rest.as_str().strip_prefix('@')?,
        // An unquoted user must not be empty, begin or end with a dot, or have two dots in a row.
        None if user.split('.').any(str::is_empty) => return None,
        None => rest.as_str(),
    };
    is_valid_domain(domain).then_some((user, domain))
}

/// Returns the host and port of a URI: empty if the URI has no host, `None` if it is malformed.
pub(super) fn uri_host(uri: &str) -> Option<&str> {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.bytes().any(|byte| byte.is_ascii_control()) || !has_valid_percent_escapes(fragment) {
        return None;
    }

    let is_scheme = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphabetic())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
    };
    let (scheme, rest) =
        uri.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", uri));
    let rest = rest.split('?').next()?;
    // An opaque URI, such as `mailto:a@b`, has no host.
    if !scheme.is_empty() && !rest.starts_with('/') {
        return Some("");
    }

    // `//` introduces a host, except that `///` without a scheme begins a path.
    let after =
        rest.strip_prefix("//").filter(|after| !scheme.is_empty() || !after.starts_with('/'));
    let Some(after) = after else {
        // Only a path is left. A colon in its first segment would be ambiguous with a scheme.
        let is_valid_path =
            has_valid_percent_escapes(rest) && !rest.split('/').next()?.contains(':');
        return is_valid_path.then_some("");
    };

    let (authority, path) = after.split_once('/').unwrap_or((after, ""));
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    let is_user =
        user.chars().all(|c| c.is_ascii_alphanumeric() || "-._:~!$&'()*+,;=%@".contains(c));
    let is_web = ["http", "https"].iter().any(|web| scheme.eq_ignore_ascii_case(web));
    let is_valid = is_user && has_valid_percent_escapes(user) && has_valid_percent_escapes(path);
    (is_valid && is_valid_uri_host(host, is_web) && is_valid_domain(host)).then_some(host)
}

fn is_valid_uri_host(host: &str, is_web: bool) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.~!$&'()*+,;=:]<>\"".contains(c);
    let is_plain = |text: &str| text.split("%25").all(|part| part.chars().all(is_allowed));
    let is_port = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let Some(literal) = host.strip_prefix('[') else {
        let port = if is_web { host.split_once(':') } else { host.rsplit_once(':') };
        return is_plain(host) && port.is_none_or(|(_, port)| is_port(port));
    };

    let Some((literal, port)) = literal.rsplit_once(']') else { return false };
    let (address, zone) = literal.split_once("%25").unwrap_or((literal, "none"));
    address.parse::<Ipv6Addr>().is_ok()
        && !zone.is_empty()
        && is_plain(zone)
        && (port.is_empty() || port.strip_prefix(':').is_some_and(is_port))
}

fn has_valid_percent_escapes(text: &str) -> bool {
    let is_code = |code: &[u8]| code.iter().all(u8::is_ascii_hexdigit);
    text.split('%').skip(1).all(|rest| rest.as_bytes().get(..2).is_some_and(is_code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_are_read_as_go_reads_them() {
        let good = [
            ("spiffe://a.test/b%20c?%#d", "a.test"),
            ("https://u:p@a.test:80", "a.test:80"),
            ("http://[fe80::1%25eth0]:1/", "[fe80::1%25eth0]:1"),
            ("urn:uuid:1 %", ""),
            ("file:///a b", ""),
            ("//a.test", "a.test"),
            ("a/b:c", ""),
        ];
        good.iter().for_each(|(uri, host)| assert_eq!(uri_host(uri), Some(*host), "{uri}"));
        let bad = "http://a b/|http://a.test./|http://a..b|http://a:b|http://a:1:2|http://a/%zz|\
                   http://a#%|:a|1:a|http://[1.2.3.4]|http://[::1|http://a%41|http://u u@a|a:\n";
        bad.split('|').for_each(|uri| assert_eq!(uri_host(uri), None, "{uri}"));
    }

    #[test]
    fn mailboxes_are_unquoted() {
        for address in ["a.b@c.test", "\"a.b\"@c.test", "\\a.b@c.test"] {
            assert_eq!(
                split_email_address(address),
                Some(("a.b".to_owned(), "c.test")),
                "{address}"
            );
        }
        for address in ["", "a", "@c", "a b@c", ".a@c", "a..b@c", "\"a@c", "\"a\"b@c", "a@c."] {
            assert_eq!(split_email_address(address), None, "{address}");
        }
    }

    #[test]
    fn only_a_constraint_may_begin_with_a_dot() {
        let cases = [
            ("", true, true),
            ("a", true, true),
            ("*.a_b.test", true, true),
            (".a", false, true),
            (".", false, false),
            ("..a", false, false),
            ("a.", false, false),
            ("a..b", false, false),
            ("a b", false, false),
            ("ä", false, false),
        ];
        for (name, is_domain, is_constraint) in cases {
            assert_eq!(is_valid_domain(name), is_domain, "{name}");
            assert_eq!(is_valid_constraint_domain(name), is_constraint, "{name}");
        }
    }

    #[test]
    fn quotes_and_escapes_allow_more_characters_in_a_mailbox() {
        let cases = [
            ("a+b@c", Some("a+b")),
            ("a\\ b@c", Some("a b")),
            ("\"a @b\"@c", Some("a @b")),
            ("\"a\\\tb\"@c", Some("a\tb")),
            ("\"a\\\"\"@c", Some("a\"")),
            ("\"a\tb\"@c", None),
            ("\"a\nb\"@c", None),
            ("\"a\\\rb\"@c", None),
            ("\"ä\"@c", None),
            ("a(b@c", None),
        ];
        for (address, user) in cases {
            assert_eq!(
                split_email_address(address),
                user.map(|it| (it.to_owned(), "c")),
                "{address}"
            );
        }
    }

    #[test]
    fn each_part_of_a_uri_has_its_own_rules() {
        let cases = [
            ("a+1://b", Some("b")),
            ("a_b://c", None),
            ("1a://b", None),
            ("a:/b", Some("")),
            ("a:/%zz", None),
            ("%zz", None),
            ("///a b", Some("")),
            ("a:///b", Some("")),
            ("a://%41@b", Some("b")),
            ("a://%4@b", None),
            ("a://b:1:2", Some("b:1:2")),
            ("HTTPS://b:1:2", None),
            ("a://b^c", None),
            ("a://b-c", Some("b-c")),
            ("a://[::1]", Some("[::1]")),
            ("a://[::1]1", None),
            ("a://[::1]:x", None),
            ("a://[::1%25]", None),
            ("a://[::1%25^]", None),
            ("a://[b]", None),
        ];
        for (uri, host) in cases {
            assert_eq!(uri_host(uri), host, "{uri}");
        }
    }
}

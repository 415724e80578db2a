//! The hosts on the command line of `catena init`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use catena_input::address;

use crate::cert_dir;
use crate::cli::exit::Failure;

/// The limits of DNS on a name and on one of its labels, in bytes.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// A valid DNS name in lower case, or an IP address in its canonical form. It needs no quoting in
/// a shell, TOML or YAML string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host(String);

impl Host {
    /// Parses a list of distinct hosts, separated by commas or white space.
    pub(super) fn parse_list(list: &str) -> Result<Vec<Self>, Failure> {
        let help = "write each host once, as in: db1.example.com 10.0.0.2 fd00::3";
        let mut hosts = Vec::new();
        // `$(cat FILE)` keeps the byte order mark of a file from Windows.
        for word in address::split_list(list.trim_start_matches('\u{feff}')) {
            let refuse = |why: &str| Failure::usage(format!("host {word:?}"), why, help);
            let host = Self::parse(word).map_err(|why| refuse(&why))?;
            if hosts.contains(&host) {
                return Err(refuse("it is listed twice"));
            }
            hosts.push(host);
        }
        if hosts.is_empty() {
            Err(Failure::usage("hosts", "the list is empty", help))
        } else {
            Ok(hosts)
        }
    }

    pub(super) fn parse(word: &str) -> Result<Self, String> {
        let host = Self(cert_dir::normalize_host(word)?);
        let is_label = |label: &str| {
            let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
            (1..=LABEL_BYTES_MAX).contains(&label.len())
                && label.chars().all(is_valid)
                && label.trim_matches('-') == label
        };
        let name = host.as_str();
        let last_label = name.rsplit('.').next().unwrap_or_default();
        let is_range = name.split_once('-').is_some_and(|(first, last)| {
            first.parse::<Ipv4Addr>().is_ok()
                && last.split('.').all(|part| part.parse::<u8>().is_ok())
        });
        Err(match host.ip() {
            Some(IpAddr::V6(ip)) if ip.is_unicast_link_local() => {
                "a link-local address differs from machine to machine: use a routable one"
            }
            Some(ip) if ip.is_multicast() || ip == Ipv4Addr::BROADCAST => {
                "it is not the address of one machine"
            }
            Some(_) => return Ok(host),
            None if name.contains("://") => "it is a URL: give only the host",
            None if name.contains('@') => "it has a user name: give only the host",
            None if name.contains('/') => {
                "it is a path or a network: give one machine, \"$(cat FILE)\" for the hosts in a \
                 file, or --dir for the output directory"
            }
            None if address::parse(name).is_ok() => {
                "it has a port: give only the host; nodes use 7401 and masters 7501, unless you \
                 edit the files"
            }
            None if is_range => "it is a range: list each address, as with 10.0.0.{1..3} in bash",
            None if !name.is_ascii() => "it is not ASCII: give the name in its xn-- form",
            None if name.len() > NAME_BYTES_MAX
                || !name.split('.').all(is_label)
                || last_label.bytes().all(|byte| byte.is_ascii_digit())
                || address::parse(&host.address(1)).is_err() =>
            {
                "it is not a DNS name or an IP address"
            }
            None => return Ok(host),
        }
        .to_owned())
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn ip(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// Returns the IP address if the host is reachable only from its own machine.
    pub(super) fn loopback(&self) -> Option<IpAddr> {
        match self.as_str() {
            "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
            _ => self.ip().filter(IpAddr::is_loopback),
        }
    }

    /// Returns `HOST:PORT`, with an IPv6 address in brackets.
    pub(super) fn address(&self, port: u16) -> String {
        match self.ip() {
            Some(ip) => SocketAddr::new(ip, port).to_string(),
            None => format!("{}:{port}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_normalized() {
        let list = "\u{feff}DB1.Example.com., db_2\r\n10.0.0.3 [FD00:0::4],fd00::5 ::ffff:10.0.0.6";
        let hosts = Host::parse_list(list).expect("valid");
        let addresses: Vec<String> = hosts.iter().map(|host| host.address(1)).collect();
        assert_eq!(
            addresses.join(" "),
            "db1.example.com:1 db_2:1 10.0.0.3:1 [fd00::4]:1 [fd00::5]:1 10.0.0.6:1"
        );
    }

    #[test]
    fn each_mistake_has_its_own_message() {
        for (list, expected) in [
            (" , ", "empty"),
            ("db1 DB1.", "twice"),
            ("fd00::1 [fd00:0::1]", "twice"),
            ("db1:7401", "has a port"),
            ("[fd00::1]:7401", "has a port"),
            ("root@db1", "user name"),
            ("https://db1", "URL"),
            ("10.0.0.0/24", "network"),
            ("../db1", "--dir"),
            ("./hosts.txt", "$(cat FILE)"),
            ("10.0.0.1-3", "range"),
            ("0.0.0.0", "cannot connect"),
            ("fe80::1", "link-local"),
            ("224.0.0.1", "one machine"),
            ("bücher.example", "xn--"),
        ] {
            let failure = Host::parse_list(list).expect_err(list);
            assert!(failure.why.contains(expected), "{list}: {failure:?}");
        }
        for list in "3 10.0.0.256 10.0.1 .. a..b db- *.example db{1..3} a;b fd00:::1".split(' ') {
            let failure = Host::parse_list(list).expect_err(list);
            assert!(failure.why.contains("not a DNS"), "{list}: {failure:?}");
        }
    }
}

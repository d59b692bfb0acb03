//! Finds conflicts between configuration fields that are each valid alone.
//!
//! Nothing outside the configuration is checked. A conflict between fields that are reserved for
//! later versions is only a warning.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;

use super::inputs::ValueOrigin;
use super::layers::ConfigLayers;
use super::listen::CLIENT_TLS_ALWAYS;
use super::spec::Spec;
use kat_proto::endpoint::Endpoint;

impl ConfigLayers<'_> {
    /// Checks all rules that involve more than one field.
    pub(super) fn check_conflicts(&mut self, spec: &Spec) {
        self.check_port_conflicts(spec);
        for (field, urls) in [
            ("etcdClientURLs", spec.client_urls()),
            ("etcdPeerURLs", spec.peer_urls()),
            ("telemetry.metricsListen", spec.metrics_url().into_iter().collect()),
        ] {
            for url in &urls {
                self.check_listen_url(field, url);
            }
        }

        self.check_leader_lease_ttl(spec);
        self.check_cidr_overlap();
        if let Err(why) = spec.archive_settings() {
            let fields = ["archive.url", "archive.keyFile"];
            self.report_conflict(&fields, why, "no key is chosen", "set archive.keyFile");
        }

        if let (Some(data), Some(backups)) = (&spec.data_dir, &spec.backup_path)
            && are_nested(data, backups)
        {
            let data = data.display();
            let backups = backups.display();
            let what = format!("dataDir {data} and backupPath {backups} are nested");
            let fix = "choose two separate directories";
            let fields = ["backupPath", "dataDir"];
            self.report_conflict(&fields, what, "backups must outlive the store", fix);
        }
    }

    /// Reports ports that are used twice, contradict their URLs, or overflow with the port offset.
    fn check_port_conflicts(&mut self, spec: &Spec) {
        let mut ports = vec![("apiPort", spec.api_port)];
        for (field, port_field, port, urls) in [
            ("etcdClientURLs", "etcdClientPort", spec.etcd_client_port, spec.client_urls()),
            ("etcdPeerURLs", "etcdPeerPort", spec.etcd_peer_port, spec.peer_urls()),
        ] {
            if urls.is_empty() {
                ports.push((port_field, port));
            }
            for other in urls.iter().filter_map(Endpoint::port) {
                ports.push((field, other));
                // The store has every field, so a stored port does not mean that the operator set
                // it.
                let origin = self.origins.get(port_field);
                if other != port
                    && origin.is_some_and(|origin| !matches!(origin, ValueOrigin::Store))
                {
                    let what = format!("{field} has port {other}, but {port_field} is {port}");
                    let fix = "leave one of them out";
                    self.report_conflict(&[field, port_field], what, "contradicts the port", fix);
                }
            }
        }

        let metrics = spec.metrics_url().and_then(|url| url.port());
        ports.extend(metrics.map(|port| ("telemetry.metricsListen", port)));
        // A broken field has an invalid value, which is reported already.
        ports.retain(|(field, _)| !self.broken.contains(field));
        // The URLs of one field are adjacent, and may share a port, which then counts once.
        ports.dedup();

        let mut holders = BTreeMap::<u16, &str>::new();
        for (field, port) in ports {
            if let Some(holder) = holders.insert(port, field).filter(|holder| *holder != field) {
                let what = format!("{holder} and {field} are both {port}");
                let fix = "change one of them";
                self.report_conflict(&[field, holder], what, "all ports must be distinct", fix);
            }

            let offset = self.inputs.port_offset;
            if port.checked_add(offset).is_none() {
                let what = format!("{field} {port} and --port-offset {offset} exceed 65535");
                let hint = "the offset is added to every port of the node";
                self.report_conflict(&[field], what, hint, "lower one of them");
            }
        }
    }

    /// Reports a listen URL of `field` whose scheme or address is not allowed.
    fn check_listen_url(&mut self, field: &str, url: &Endpoint) {
        let is_wildcard = url.socket_addr().is_some_and(|address| address.ip().is_unspecified());
        if url.is_secure && field == "telemetry.metricsListen" {
            let what = format!("{field} has {url}, and metrics are served without TLS only");
            self.report_conflict(&[field], what, "https", "use http://127.0.0.1:2381");
        } else if !url.is_secure && !url.is_local() {
            let what = format!("{field} has {url}, and plaintext is allowed on loopback only");
            self.report_conflict(&[field], what, "http off loopback", "use 127.0.0.1, or https://");
        } else if is_wildcard {
            let what = format!("{field} has {url}, which is a wildcard address");
            let hint = "another listener of this node may use the port on a specific address";
            self.report_conflict(&[field], what, hint, "name one address, or leave the field out");
        } else if field == "etcdClientURLs"
            && !url.is_secure
            && self.values["tls.clientTLS"] == CLIENT_TLS_ALWAYS
        {
            let what = format!("{field} has {url}, but tls.clientTLS is always");
            self.report_conflict(&[field, "tls.clientTLS"], what, "plaintext", "use https://");
        }
    }

    fn check_cidr_overlap(&mut self) {
        let network = |field: &str| {
            let (address, bits) = self.values[field].as_str()?.split_once('/')?;
            Some((address.parse::<Ipv4Addr>().ok()?.to_bits(), bits.parse::<u32>().ok()?))
        };
        let Some((cluster, cluster_bits)) = network("clusterCIDR") else { return };
        let Some((service, service_bits)) = network("serviceCIDR") else { return };

        // Two blocks overlap if their addresses agree in all bits of the shorter prefix.
        let common_bits = (cluster ^ service).leading_zeros();
        if cluster_bits.min(service_bits) <= common_bits {
            self.add_note(None, "warning: clusterCIDR and serviceCIDR overlap");
        }
    }

    fn check_leader_lease_ttl(&mut self, spec: &Spec) {
        let ttl = spec.leader_lease_ttl_seconds;
        let election = spec.store_profile.election_millis();
        let least = (election * 3).div_ceil(2000);
        if ttl < least {
            let what = format!(
                "leaderLeaseTTLSeconds {ttl} is less than 1.5 election timeouts ({election} ms) \
                 of storeProfile {}",
                self.values["storeProfile"].as_str().unwrap_or_default()
            );
            let hint = format!("the lease must be at least {least} with this profile");
            let fix = "raise the lease";
            self.report_conflict(&["leaderLeaseTTLSeconds", "storeProfile"], what, &hint, fix);
        }
    }
}

/// Returns whether one directory contains the other, or both are the same.
pub fn are_nested(one: &Path, other: &Path) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

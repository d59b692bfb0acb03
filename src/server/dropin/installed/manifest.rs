//! Reads the command line and the environment of etcd's static pod, such as kubeadm's.

use std::path::{Path, PathBuf};

use super::launch::{Launch, etcd_arguments};
use crate::config::{TypedValue, YamlValue, parse_lenient_yaml};
use crate::errors::quoted;
use kat_proto::small_file::{self, CONFIG_BYTES_MAX};

/// The manifest that the kubelet runs.
pub(super) const ACTIVE_MANIFEST: &str = "/etc/kubernetes/manifests/etcd.yaml";
/// The place to which the operator moves the manifest, to stop the member.
pub(super) const STOPPED_MANIFEST: &str = "/etc/kubernetes/etcd.yaml";

/// Reads a manifest, and translates the container's paths to those of the host.
pub(super) fn read_manifest(path: &str) -> Result<Launch, String> {
    let yaml = small_file::read_text(path, CONFIG_BYTES_MAX).map_err(|why| why.to_string())?;
    let pod = parse_lenient_yaml(&yaml)?.root;
    let container = list(&pod, "spec.containers").iter().find(|it| text(it, "name") == "etcd");
    let container = container.ok_or("it has no container named etcd")?;

    let mut mounts = Vec::new();
    for mount in list(container, "volumeMounts") {
        for volume in list(&pod, "spec.volumes") {
            let host_path = Path::new(text(volume, "hostPath.path"));
            if text(volume, "name") == text(mount, "name") && host_path.is_absolute() {
                mounts.push((text(mount, "mountPath"), host_path.join(text(mount, "subPath"))));
            }
        }
    }

    let word = |word: &YamlValue| match word.scalar_text().split_once('=') {
        Some((flag, value)) => format!("{flag}={}", on_host(value, &mounts)),
        None => on_host(word.scalar_text(), &mounts),
    };
    let command = list(container, "command").iter().chain(list(container, "args")).map(word);
    let command = Vec::from_iter(command);
    if command.iter().any(|word| word.contains("$(")) {
        return Err("the kubelet substitutes variables in its command".to_owned());
    }

    let variable = |entry| (text(entry, "name").to_owned(), on_host(text(entry, "value"), &mounts));
    let user = [(container, "securityContext.runAsUser"), (&pod, "spec.securityContext.runAsUser")];
    let user = user.iter().find_map(|(parent, path)| field(parent, path));

    // A manifest outside the active path was moved away to make the kubelet stop the pod.
    let is_stopping = path != ACTIVE_MANIFEST;
    let start_command = if is_stopping {
        format!("mv {} {ACTIVE_MANIFEST}", quoted(Path::new(path)))
    } else {
        "wait until the kubelet starts the pod".to_owned()
    };
    Ok(Launch {
        source: Some(path.to_owned()),
        arguments: etcd_arguments(&command)?,
        environment: list(container, "env").iter().map(variable).collect(),
        working_dir: "/".into(),
        host_paths: Some(mounts.into_iter().map(|(_, host_path)| host_path).collect()),
        user: user.map(|user| user.scalar_text().to_owned()),
        is_stock: is_stock_image(text(container, "image")),
        is_stopping,
        stop_command: format!("mv {ACTIVE_MANIFEST} {STOPPED_MANIFEST}"),
        start_command,
        ..Launch::default()
    })
}

/// Returns whether an image seems to be etcd's. kubeadm names it `REPOSITORY/etcd:3.…`, where the
/// repository is often a mirror.
fn is_stock_image(image: &str) -> bool {
    let has_etcd_tag = image.contains("/etcd:3.") || image.contains("/etcd:v3.");
    let names_kat = image.split(['/', '-']).any(|word| word == "kat");
    image.starts_with("registry.k8s.io/") || (has_etcd_tag && !names_kat)
}

/// Translates a path by the innermost mount that holds it. Any other value stays as it is.
fn on_host(value: &str, mounts: &[(&str, PathBuf)]) -> String {
    let holding = mounts.iter().filter_map(|(mount_path, host_path)| {
        Some((mount_path.len(), host_path.join(Path::new(value).strip_prefix(mount_path).ok()?)))
    });
    let Some((_, path)) = holding.max() else { return value.to_owned() };
    path.components().as_path().display().to_string()
}

fn field<'a>(parent: &'a YamlValue, path: &str) -> Option<&'a YamlValue> {
    path.split('.').try_fold(parent, |parent, key| {
        let TypedValue::Map(entries) = parent.typed_value() else { return None };
        entries.iter().rfind(|entry| entry.key == key).map(|entry| &entry.value)
    })
}

fn text<'a>(parent: &'a YamlValue, path: &str) -> &'a str {
    field(parent, path).map_or("", YamlValue::scalar_text)
}

fn list<'a>(parent: &'a YamlValue, path: &str) -> &'a [YamlValue] {
    match field(parent, path).map(YamlValue::typed_value) {
        Some(TypedValue::List(items)) => items,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_image_of_etcd_is_recognized_in_a_mirror() {
        for image in ["registry.k8s.io/etcd:3.6.4-0", "mirror.example:5000/k8s/etcd:3.5.21-0"] {
            assert!(is_stock_image(image), "{image}");
        }
        for image in ["localhost/kat-etcd:1", "mirror.example/etcd:0.7.0", "r/kat/etcd:3.6.4-0"] {
            assert!(!is_stock_image(image), "{image}");
        }
    }
}

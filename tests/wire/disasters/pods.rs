//! A StatefulSet of one pod, as its operator restores it.

use std::fs::{self, File};
use std::path::Path;

use super::{Printed, Restorable, printed};
use crate::dropin::pods::Pods;
use crate::support::process::Folder;
use crate::support::wait::until;

pub(super) fn bootstrap() -> Option<Pods> {
    let mut pods = Pods::new()?;
    pods.scale(1);
    pods.await_size(1);
    Some(pods)
}

impl Restorable for Pods {
    fn folder(&self) -> &Folder {
        &self.folder
    }

    fn try_etcdctl(&self, at: usize, line: &str) -> Printed {
        Pods::try_etcdctl(self, at, line)
    }

    fn save(&self, file: &Path) {
        let saved = self.exec(0, "snapshot save -");
        assert!(saved.status.success(), "{saved:?}");
        fs::write(file, saved.stdout).unwrap();
    }

    fn plan(&mut self, file: &Path) -> Printed {
        printed(
            self.exec_command(0, "snapshot restore - --dry-run").stdin(File::open(file).unwrap()),
        )
    }

    fn restore(&mut self, file: &Path) -> Printed {
        self.kill(0);
        fs::remove_dir_all(self.data_dir(0)).ok();
        self.variables = vec![("KAT_RESTORE", file.display().to_string())];
        self.start(0);
        until("the pod serves or exits", || {
            let process = self.process(0);
            if process.has_ended() {
                return Some(Err(process.log()));
            }
            Some(process.log()).filter(|log| log.contains(crate::cluster::READY)).map(Ok)
        })
    }
}

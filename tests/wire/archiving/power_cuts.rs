//! Power cuts on a disk that holds a member and its archive.

use super::{Operator, at, etcdctl, keys_of};
use crate::cluster::READY;
use crate::support::power::{Cut, VolatileDisk, with_power_cuts};
use crate::support::server::Program;
use crate::support::wait::until;

#[test]
fn an_archive_in_a_directory_survives_a_power_cut() {
    with_power_cuts(4, |cut| {
        let mut operator = Operator::new();
        let archive = operator.folder.path("backups/archive");
        operator.set("KAT_ARCHIVE", &archive.display().to_string());
        let member = operator.member(Program::Kat).folder(&operator.folder).ready_when(READY);
        // The steps of the first start are no part of this test.
        let mut server = member.clone().variables(&[("KAT_ARCHIVE", "off")]).start();
        etcdctl(&server, "put before 1");
        server.terminate();

        // A stop uploads the last writes.
        let disk = VolatileDisk::new(cut);
        disk.count(&member.path(""), &["data", "backups"]);
        let mut server = disk.member(&member).spawn();
        if cut == Cut::AFTERWARDS {
            server.wait_for(READY);
            operator.settle(&server);
            etcdctl(&server, "put after 2");
            server.terminate();
        } else {
            until("the member is killed, or has an archive", || {
                let has_archive = operator.output("archive status").status.success();
                (server.has_ended() || has_archive).then_some(())
            });
            if !server.has_ended() {
                server.terminate();
            }
        }
        let steps = disk.cut_power();

        if cut == Cut::AFTERWARDS {
            operator.run("archive restore --to restored.db");
            assert_eq!(keys_of(&operator.folder.path("restored.db")).len(), 2);
        }
        let server = member.start();
        etcdctl(&server, "put later 3");
        operator.settle(&server);
        operator.run(&format!("archive verify {}", at(&server)));
        steps
    });
}

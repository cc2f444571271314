//! Collects the node's own problems, for the local API and the managers.

use std::os::unix::fs::MetadataExt as _;

use super::NodeContext;
use crate::doctor::{self, Level};
use crate::model::problem::{DAEMON, DATAPATH, DISK_FULL, ENGINE, ISOLATED, NO_ENCRYPTION, Problem, TUNNEL};

/// Length limit of a message: a verifier log can have megabytes.
const MAX_MESSAGE: usize = 512;

impl NodeContext {
    /// The current problems.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let broken = self.supervisor.broken().into_iter();
        let broken =
            broken.map(|(part, cause)| Problem::new(DAEMON, format!("{part} failed and is restarting: {cause}")));
        let datapath = self.snapshot.datapath_failure();
        let datapath = datapath.map(|why| Problem::new(DATAPATH, format!("the data path is not working: {why}")));
        let mut folders = vec![self.paths.root.clone(), self.paths.swarm()];
        // The swarm directory may be a separate file system.
        folders.dedup_by_key(|folder| folder.metadata().map(|of| of.dev()).ok());
        let full = folders.iter().map(|folder| doctor::disk(folder)).filter(|finding| finding.level == Level::Broken);
        let full = full.map(|finding| Problem::new(DISK_FULL, format!("{}: {}", finding.found, finding.fix)));
        let unable = self.snapshot.cannot_encrypt().filter(|_| self.snapshot.needs_encryption());
        let unable = unable.map(|why| format!("this node cannot encrypt the traffic that needs it: {why}"));
        let unable =
            unable.or_else(|| self.snapshot.clear_text_problem()).map(|text| Problem::new(NO_ENCRYPTION, text));
        let engine = self.runtime.failure();
        let engine = engine.map(|why| Problem::new(ENGINE, format!("the Docker Engine does not answer: {why}")));
        let tunnel = self.snapshot.tunnel_problem().map(|message| Problem::new(TUNNEL, message));
        let isolated = self
            .snapshot
            .is_isolated()
            .then(|| Problem::new(ISOLATED, "it has lost most of its tunnels, so new tasks avoid it"));
        let mut all: Vec<_> =
            broken.chain(engine).chain(datapath).chain(tunnel).chain(isolated).chain(unable).chain(full).collect();
        all.iter_mut().for_each(|Problem { message, .. }| message.truncate(message.floor_char_boundary(MAX_MESSAGE)));
        all
    }
}

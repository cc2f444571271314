use mesh_model::cluster::{Cluster, ESP_UDP_PORT_LABEL};
use mesh_model::id::ClusterId;

use super::Fixture;

#[test]
fn the_settings_of_encryption_reach_nodes() {
    let (mut world, id) = (Fixture::new(), ClusterId::from_u128(1));
    world.write(|tx| tx.create(Cluster::new(id)));
    assert!(world.assignments(1).encryption.is_some());
    for (text, port) in [("4500", Some(4500)), ("0", None)] {
        let label = |cluster: &mut Cluster| {
            drop(cluster.spec.annotations.labels.insert(ESP_UDP_PORT_LABEL.into(), text.into()))
        };
        world.write(|tx| tx.modify::<Cluster>(id, label));
        assert_eq!(world.assignments(1).esp_udp_port().map(u16::from), port);
    }
}

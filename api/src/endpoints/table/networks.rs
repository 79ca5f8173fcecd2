//! Endpoints for networks, security groups and routers.

use crate::endpoints::Removal;
use crate::host_network::{HostNetwork, HostNetworkSet, HostRouting};
use crate::network_services::{
    PortForward, PortForwardUpdate, Reservation, ReservationUpdate, Vpn, VpnClient,
    VpnClientCreate, VpnClientCreated, VpnSet,
};
use crate::networks::{Network, NetworkCreate, NetworkUpdate, NicNetworkSet};
use crate::routers::{
    FloatingIp, FloatingIpCreate, FloatingIpUpdate, OverlayStatus, Router, RouterSpec,
};
use crate::security_groups::{NicSecurity, NicSecuritySpec, SecurityGroup, SecurityGroupSpec};
use crate::verification::VerificationReport;
use crate::vms::Vm;

endpoints! {
    macro networks_endpoint_names;

    /// Lists security groups.
    security_group_list(): networks Get "/security-groups", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<SecurityGroup>;
    /// Returns a security group.
    security_group_get(group): networks Get "/security-groups/{group}", [View on SecurityGroup], AnyHost, Run, NoBody => 200 Json<SecurityGroup>;
    /// Creates a security group.
    security_group_create(): networks Post "/security-groups", [NetworkManage on Project], AnyHost, Run, Json<SecurityGroupSpec> => 201 Json<SecurityGroup>;
    /// Replaces a security group's name and rules. Each host applies the new rules atomically.
    security_group_update(group): networks Put "/security-groups/{group}", [NetworkManage on SecurityGroup], AnyHost, Run, Json<SecurityGroupSpec> => 200 Json<SecurityGroup>;
    /// Deletes a security group that no NIC or other group uses.
    security_group_delete(group): networks Delete "/security-groups/{group}", [NetworkManage on SecurityGroup], AnyHost, Run, NoBody => 204 NoBody;
    /// Replaces a NIC's security groups and anti-spoofing settings. The VM may be running.
    vm_nic_security_set(vm, mac): vms Put "/vms/{vm}/nics/{mac}/security", [VmConfigure on Vm], AnyHost, Run, Json<NicSecuritySpec> => 200 Json<NicSecurity>;
    /// Returns the hosts that run OVN.
    overlay_get(): networks Get "/overlay", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<OverlayStatus>;
    /// Lists routers.
    router_list(): networks Get "/routers", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Router>;
    /// Returns a router.
    router_get(router): networks Get "/routers/{router}", [View on Router], AnyHost, Run, NoBody => 200 Json<Router>;
    /// Creates a router between overlay networks.
    router_create(): networks Post "/routers", [NetworkManage on Project], AnyHost, Run, Json<RouterSpec> => 201 Json<Router>;
    /// Replaces a router's settings.
    router_update(router): networks Put "/routers/{router}", [NetworkManage on Router], AnyHost, Run, Json<RouterSpec> => 200 Json<Router>;
    /// Deletes a router that has no floating IPs.
    router_delete(router): networks Delete "/routers/{router}", [NetworkManage on Router], AnyHost, Run, NoBody => 204 NoBody;
    /// Lists floating IPs.
    floating_ip_list(): networks Get "/floating-ips", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<FloatingIp>;
    /// Returns a floating IP.
    floating_ip_get(address): networks Get "/floating-ips/{address}", [View on FloatingIp], AnyHost, Run, NoBody => 200 Json<FloatingIp>;
    /// Creates a floating IP.
    floating_ip_create(): networks Post "/floating-ips", [NetworkManage on Project], AnyHost, Run, Json<FloatingIpCreate> => 201 Json<FloatingIp>;
    /// Assigns a floating IP to a NIC, or unassigns the address.
    floating_ip_update(address): networks Put "/floating-ips/{address}", [FloatingIpAssign on FloatingIp], AnyHost, Run, Json<FloatingIpUpdate> => 200 Json<FloatingIp>;
    /// Deletes a floating IP.
    floating_ip_delete(address): networks Delete "/floating-ips/{address}", [NetworkManage on FloatingIp], AnyHost, Run, NoBody => 204 NoBody;

    /// Lists networks.
    network_list(): networks Get "/networks", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Network>;
    /// Returns a network.
    network_get(network): networks Get "/networks/{network}", [View on Network], AnyHost, Run, NoBody => 200 Json<Network>;
    /// Creates a network.
    network_create(): networks Post "/networks", [NetworkManage on Project], AnyHost, Run, Json<NetworkCreate> => 202 JsonAccepted<Network>;
    /// Renames or reconfigures a network. Hosts apply the change to running VMs, and report a failure
    /// in the network's `condition`.
    network_update(network): networks Patch "/networks/{network}", [NetworkManage on Network], AnyHost, Run, Json<NetworkUpdate> => 200 Json<Network>;
    /// Lists a network's DHCP reservations.
    network_reservation_list(network): networks Get "/networks/{network}/reservations", [ClusterView on Network], AnyHost, Run, NoBody => 200 JsonList<Reservation>;
    /// Reserves a DHCP address for a MAC address.
    network_reservation_create(network): networks Post "/networks/{network}/reservations", [ClusterAdmin on Network], AnyHost, Run, Json<Reservation> => 201 Json<Reservation>;
    /// Returns a DHCP reservation.
    network_reservation_get(network, mac): networks Get "/networks/{network}/reservations/{mac}", [ClusterView on Network], AnyHost, Run, NoBody => 200 Json<Reservation>;
    /// Changes a reserved address, which the guest takes when it renews its lease.
    network_reservation_update(network, mac): networks Patch "/networks/{network}/reservations/{mac}", [ClusterAdmin on Network], AnyHost, Run, Json<ReservationUpdate> => 200 Json<Reservation>;
    /// Deletes a DHCP reservation.
    network_reservation_delete(network, mac): networks Delete "/networks/{network}/reservations/{mac}", [ClusterAdmin on Network], AnyHost, Run, NoBody => 204 NoBody;
    /// Lists a NAT network's port forwards.
    network_forward_list(network): networks Get "/networks/{network}/forwards", [ClusterView on Network], AnyHost, Run, NoBody => 200 JsonList<PortForward>;
    /// Forwards a host port to a guest on a NAT network.
    network_forward_create(network): networks Post "/networks/{network}/forwards", [ClusterAdmin on Network], AnyHost, Run, Json<PortForward> => 201 Json<PortForward>;
    /// Returns a port forward.
    network_forward_get(network, forward): networks Get "/networks/{network}/forwards/{forward}", [ClusterView on Network], AnyHost, Run, NoBody => 200 Json<PortForward>;
    /// Changes a port forward. Established connections continue.
    network_forward_update(network, forward): networks Patch "/networks/{network}/forwards/{forward}", [ClusterAdmin on Network], AnyHost, Run, Json<PortForwardUpdate> => 200 Json<PortForward>;
    /// Deletes a port forward. Established connections continue.
    network_forward_delete(network, forward): networks Delete "/networks/{network}/forwards/{forward}", [ClusterAdmin on Network], AnyHost, Run, NoBody => 204 NoBody;
    /// Returns a network's WireGuard VPN and its clients.
    network_vpn_get(network): networks Get "/networks/{network}/vpn", [ClusterView on Network], AnyHost, Run, NoBody => 200 Json<Vpn>;
    /// Enables or reconfigures the WireGuard VPN of an isolated or NAT network.
    network_vpn_set(network): networks Put "/networks/{network}/vpn", [ClusterAdmin on Network], AnyHost, Run, Json<VpnSet> => 200 Json<Vpn>;
    /// Disables a VPN and deletes its key and clients.
    network_vpn_delete(network): networks Delete "/networks/{network}/vpn", [ClusterAdmin on Network], AnyHost, Run, NoBody => 204 NoBody;
    /// Adds a VPN client and returns its configuration file.
    network_vpn_client_create(network): networks Post "/networks/{network}/vpn/clients", [ClusterAdmin on Network], AnyHost, Run, Json<VpnClientCreate> => 201 Json<VpnClientCreated>;
    /// Lists a VPN's clients.
    network_vpn_client_list(network): networks Get "/networks/{network}/vpn/clients", [ClusterView on Network], AnyHost, Run, NoBody => 200 JsonList<VpnClient>;
    /// Returns a VPN client, without its configuration file.
    network_vpn_client_get(network, client): networks Get "/networks/{network}/vpn/clients/{client}", [ClusterView on Network], AnyHost, Run, NoBody => 200 Json<VpnClient>;
    /// Revokes a VPN client.
    network_vpn_client_delete(network, client): networks Delete "/networks/{network}/vpn/clients/{client}", [ClusterAdmin on Network], AnyHost, Run, NoBody => 204 NoBody;
    /// Returns a host's network settings and NICs.
    host_network_get(host): hosts Get "/hosts/{host}/network", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostNetwork>;
    /// Returns the responding host's network settings and NICs, also in the installer.
    system_network_status(): system Get "/system/network/status", [ClusterView on Cluster], AnyHost, Any, NoBody => 200 Json<HostNetwork>;
    /// Tests whether a host reaches its gateway, its DNS and time servers, and the other hosts.
    /// Takes up to 12 seconds, and works without quorum.
    host_network_test(host): hosts Get "/hosts/{host}/network/test", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<VerificationReport>;
    /// Applies network settings to a host, which reverts them unless they are confirmed in time.
    host_network_set(host): hosts Put "/hosts/{host}/network", [ClusterAdmin on Cluster], NamedHost, Run, Json<HostNetworkSet> => 200 Json<HostNetwork>;
    /// Returns a host's static routes and HTTP proxy.
    host_routing_get(host): hosts Get "/hosts/{host}/routing", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 Json<HostRouting>;
    /// Replaces a host's static routes and HTTP proxy. Routes that cost the host its quorum are refused.
    host_routing_set(host): hosts Put "/hosts/{host}/routing", [ClusterAdmin on Cluster], NamedHost, Run, Json<HostRouting> => 200 Json<HostRouting>;
    /// Saves a pending network change. Fails with `not_ready` until the change is in effect.
    host_network_confirm(host): hosts Post "/hosts/{host}/network/confirm", [ClusterAdmin on Cluster], NamedHost, Run, NoBody => 200 Json<HostNetwork>;
    /// Connects a NIC to another network. The VM may be running.
    vm_nic_network_set(vm, mac): vms Put "/vms/{vm}/nics/{mac}/network", [VmConfigure on Vm], AnyHost, Run, Json<NicNetworkSet> => 202 JsonAccepted<Vm>;
    /// Deletes a network that has no attached NICs.
    network_delete(network): networks Delete "/networks/{network}", [NetworkManage on Network], AnyHost, Run, NoBody => 202 Json<Removal>;
}

import type { Network } from "~/api/generated/schema";
import { useAllowed } from "~/api/queries";
import { Page } from "~/components/Page";
import { PhaseStatus } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { editNetworkAction } from "~/forms/network-edit";
import { usePageObject } from "~/hooks/use-page-object";
import { paths } from "~/paths";
import { ConnectedVms } from "./ConnectedVms";
import { ForwardsCard } from "./ForwardsCard";
import { ReservationsCard } from "./ReservationsCard";
import { VpnCard } from "./VpnCard";
import { NETWORK_TYPES, networkSummary, networkType } from "./network-types";

export function NetworkPage({ id }: { id: string }) {
  const query = usePageObject("network", id);
  const network = query.data;
  return (
    <Page
      title={network?.name ?? "Network"}
      parent={{ label: "Networks", href: paths.networks }}
      status={network && <PhaseStatus phase={network.phase} />}
      actions={
        network && (
          <ActionButton subject={{ kind: "network", id }} {...editNetworkAction(network)} />
        )
      }
      description={
        network &&
        `${NETWORK_TYPES[networkType(network)].label} network: ${networkSummary(network)}`
      }
    >
      <QueryView query={query}>{(network) => <NetworkDetails network={network} />}</QueryView>
    </Page>
  );
}

function NetworkDetails({ network }: { network: Network }) {
  const type = networkType(network);
  const allowed = useAllowed();
  return (
    <>
      <ConditionNotice condition={network.condition} />
      {"isolated" in network.kind &&
        network.kind.isolated.dhcp &&
        allowed("network_reservation_list") && <ReservationsCard network={network.id} />}
      {type === "nat" && allowed("network_forward_list") && <ForwardsCard network={network.id} />}
      {(type === "nat" || type === "isolated") && allowed("network_vpn_get") && (
        <VpnCard network={network.id} />
      )}
      <ConnectedVms network={network.id} />
    </>
  );
}

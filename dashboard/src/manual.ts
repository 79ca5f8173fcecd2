/** Sections of the manual that belong to no address of the dashboard. */
export const SECTIONS = {
  contents: "index.html",
  api: "api/index.html",
  setup: "operating/dashboard.html#first-visit",
  signIn: "operating/users.html#sign-in",
};

/** The section for each page, in which `*` is an object. A tab without a row has its page's. */
export const PAGE_SECTIONS: Record<string, string> = {
  "/": "operating/dashboard.html#find-your-way",
  "/tasks": "operating/tasks.html",
  "/timeline": "operating/timeline.html",
  "/alerts": "operating/alert-rules.html",
  "/audit": "operating/users.html#read-the-audit-log",
  "/vms": "operating/dashboard.html#vm-list",
  "/vms/*": "operating/vms.html",
  "/vms/*/console": "operating/dashboard.html#consoles",
  "/vms/*/guest": "operating/guest-agent.html",
  "/vms/*/hardware": "operating/dashboard.html#edit-a-vm",
  "/vms/*/snapshots": "operating/snapshots.html",
  "/vms/*/backups": "operating/restore.html",
  "/vms/*/charts": "operating/slow-vms.html",
  "/vms/*/events": "operating/timeline.html",
  "/create-vm": "first-vm.html",
  "/templates": "operating/templates.html",
  "/schedules": "operating/schedules.html",
  "/imports": "migrate-from-vsphere.html",
  "/imports/create": "migrate-from-vsphere.html#create-a-plan",
  "/imports/plans/*": "migrate-from-vsphere.html#cut-over",
  "/imports/sources": "migrate-from-vsphere.html#add-a-source",
  "/imports/source-snapshots": "operating/import-recovery.html#snapshots-on-the-source",
  "/hosts": "operating/cluster.html",
  "/hosts/*": "operating/updates.html#put-a-host-into-maintenance-mode",
  "/hosts/*/network": "operating/host-networking.html",
  "/hosts/*/disks": "operating/diagnostics.html#disk-health",
  "/hosts/*/health": "operating/diagnostics.html#hardware-sensors",
  "/hosts/*/system": "operating/hardware.html",
  "/hosts/*/charts": "operating/monitoring.html#history",
  "/hosts/*/events": "operating/timeline.html",
  "/hosts/*/logs": "operating/diagnostics.html",
  "/update": "operating/updates.html#update-the-cluster",
  "/resource-pools": "operating/resource-pools.html",
  "/balancing": "operating/balancing.html",
  "/pools": "concepts.html#storage",
  "/pools/*": "operating/storage.html#space",
  "/volumes": "operating/storage.html#volumes",
  "/images": "operating/storage.html#images",
  "/trash": "operating/trash.html",
  "/backups": "operating/backups.html",
  "/backups/schedules": "operating/backups.html#schedules-and-retention",
  "/backups/targets": "operating/backups.html#targets",
  "/backups/*/files": "operating/restore-files.html",
  "/site-recovery": "operating/site-recovery.html",
  "/networks": "operating/networking.html",
  "/security-groups": "operating/security-groups.html",
  "/routers": "operating/overlays.html#routers-and-floating-ips",
  "/projects": "operating/projects.html",
  "/access": "operating/users.html#grant-roles",
  "/users": "operating/users.html#manage-users",
  "/tokens": "operating/users.html#create-an-api-token",
  "/verification": "operating/verify.html",
  "/settings": "index.html#guide",
};

/** The section that explains the page at `path`. An unknown page has the table of contents. */
export function sectionFor(path: string) {
  const segments = (address: string) => address.split("/").slice(1);
  const wanted = segments(path);
  // The rows go from general to specific.
  const row = Object.entries(PAGE_SECTIONS).findLast(([page]) =>
    segments(page).every((it, index) => (it === "*" ? wanted[index] : it === wanted[index])),
  );
  return row?.[1] ?? SECTIONS.contents;
}

export const manualAddress = (section: string) => `/manual/${section}`;

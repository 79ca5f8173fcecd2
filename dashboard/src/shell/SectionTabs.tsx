import { Link } from "wouter";
import { useDestinations } from "./navigation";

/** Links the pages that share a sidebar entry with the page labelled `current`. */
export function SectionTabs({ current }: { current: string }) {
  const pages = useDestinations();
  const entry = pages.find(({ label }) => label === current)?.entry;
  const tabs = pages.filter((page) => entry && page.entry === entry);
  return (
    <nav className="tabs" aria-label="Sections">
      {tabs.map(({ label, href }) => (
        <Link key={href} href={href} aria-current={label === current ? "page" : undefined}>
          {label}
        </Link>
      ))}
    </nav>
  );
}

import { ChevronRightIcon } from "lucide-react";
import { type ReactNode, useEffect } from "react";
import { Link } from "wouter";
import { useClusterName } from "~/api/queries";

interface PageProps {
  title: string;
  description?: ReactNode;
  parent?: { label: string; href: string };
  status?: ReactNode;
  actions?: ReactNode;
  children: ReactNode;
}

export function Page({ title, description, parent, status, actions, children }: PageProps) {
  const cluster = useClusterName();
  useEffect(() => {
    document.title = `${title} · ${cluster} · limiquantix`;
  }, [title, cluster]);
  return (
    <div className="page">
      <header className="page-header">
        <div>
          <div className="page-title">
            {parent && (
              <>
                <Link href={parent.href}>{parent.label}</Link>
                <ChevronRightIcon />
              </>
            )}
            <h1>{title}</h1>
            {status}
          </div>
          {description && <p>{description}</p>}
        </div>
        <div className="row">{actions}</div>
      </header>
      {children}
    </div>
  );
}

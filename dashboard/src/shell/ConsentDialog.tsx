import { DialogHeading } from "@ariakit/react";
import { answerQuestions, questions } from "~/api/consent";
import { WarningList } from "~/components/notices";
import { Button } from "~/ui/Button";
import { Modal } from "~/ui/Dialog";
import { useStore } from "~/ui/store";

/** Asks whether to repeat refused requests. It opens above a form, which keeps its input. */
export function ConsentDialog() {
  const open = useStore(questions);
  if (open.length === 0) return null;
  const decline = () => answerQuestions(open, false);
  return (
    <Modal className="dialog" role="alertdialog" hideOnInteractOutside={false} onClose={decline}>
      <div className="dialog-header">
        <DialogHeading>Accept the risk?</DialogHeading>
      </div>
      <div className="dialog-body">
        <WarningList title="If you continue" items={open.map(({ message }) => message)} />
      </div>
      <div className="form-footer">
        <Button onClick={decline}>Cancel</Button>
        <Button variant="danger" onClick={() => answerQuestions(open, true)}>
          Accept risk
        </Button>
      </div>
    </Modal>
  );
}

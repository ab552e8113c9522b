from tokenmill.api import submitit as submitit
from tokenmill.api.documents import read_documents
from tokenmill.api.evaluating import evaluate
from tokenmill.api.evaluation_table import Evaluation
from tokenmill.api.export_steps import Export
from tokenmill.api.exporting import export
from tokenmill.api.function_map import map as map
from tokenmill.api.model import Model, load_model
from tokenmill.api.plan_view import RunPlan
from tokenmill.api.resuming.function import resume
from tokenmill.api.running import plan, run
from tokenmill.api.runs import Run, open_run
from tokenmill.api.submitit.executor import AutoExecutor as AutoExecutor
from tokenmill.data.document import Document
from tokenmill.errors import TokenmillError

__all__ = [
    "Document",
    "Evaluation",
    "Export",
    "Model",
    "Run",
    "RunPlan",
    "TokenmillError",
    "evaluate",
    "export",
    "load_model",
    "open_run",
    "plan",
    "read_documents",
    "resume",
    "run",
]
__version__: str

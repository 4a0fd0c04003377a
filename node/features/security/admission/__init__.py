"""Admission policies, which decide whether an image can be pulled or promoted."""

from node.features.security.admission.api import get_admission, preview_admission, preview_admission_draft
from node.features.security.admission.kind import ADMISSION_POLICY
from node.management.feature import Feature

FEATURE = Feature(kinds=(ADMISSION_POLICY,), operations=(get_admission, preview_admission, preview_admission_draft))
